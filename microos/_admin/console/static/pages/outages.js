// What the service and node pages show about things that are down or failing their checks.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { navigate, useScope } from "../context.js";
import { formatAge } from "../format.js";
import { html } from "../html.js";
import { ErrorMessage, NodeLink, StatusIcon } from "../widgets.js";

const SCOPE = "microos:monitor:write";

// Removes a service or a node that won't return. `kind` is "service" or "node".
export function ForgetButton({ kind, name }) {
  const isAllowed = useScope(SCOPE);
  const [error, setError] = useState(null);
  const forget = async () => {
    try {
      await api.send("DELETE", `/${kind}s/${encodeURIComponent(name)}`);
      navigate(`#/${kind}s`);
    } catch (failure) {
      setError(failure);
    }
  };
  const hint = isAllowed
    ? "If it has been retired, stop listing it as down."
    : `If it has been retired, log in with the scope ${SCOPE} to stop listing it as down.`;
  return html`
    <div class="stack" style="gap:.5rem">
      <span class="row gap wrap">
        <button class="btn" disabled=${!isAllowed} onClick=${forget}>Forget ${kind}</button>
        <span class="soft">${hint}</span>
      </span>
      ${
        error &&
        html`
          <${ErrorMessage} error=${error} />
        `
      }
    </div>
  `;
}

export function FailingChecks({ checks }) {
  const renderCheck = ({ service, name, node, state, note, time, is_registered }) => html`
    <tr key="${service} ${name} ${node}">
      <td>
        <span class="row">
          <${StatusIcon} status=${state === "critical" ? "error" : "warn"} />
          <span class="mono strong" style="overflow-wrap:anywhere">${service}.${name}</span>
        </span>
      </td>
      <td class="mid">
        ${
          is_registered
            ? node
            : html`
                <${NodeLink} name=${node} />
              `
        }
      </td>
      <td class="mono" style="white-space:pre-wrap;overflow-wrap:anywhere">${note}</td>
      <td class="n mid dim">${is_registered ? "–" : formatAge(time * 1000)}</td>
    </tr>
  `;
  return (
    checks.length > 0 &&
    html`
      <section class="sec">
        <h2>Failing health checks</h2>
        <table>
          <thead>
            <tr>
              <th>Check</th>
              <th class="mid">Node</th>
              <th>Output</th>
              <th class="n mid">Last run</th>
            </tr>
          </thead>
          <tbody>${checks.map(renderCheck)}</tbody>
        </table>
      </section>
    `
  );
}
