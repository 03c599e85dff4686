// The split of a service's traffic between its versions, with a slider when there are two.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { useScope } from "../context.js";
import { html } from "../html.js";
import { ConfirmName, ErrorMessage } from "../widgets.js";

// `shares` is a list of [version, percent].
function SplitBar({ shares }) {
  const renderShare = ([version, percent]) => html`
    <i style=${{ width: `${percent}%` }}>
      ${percent > 14 && `${version || "no version"} · `}${percent}%
    </i>
  `;
  return html`
    <div class="split">${shares.map(renderShare)}</div>
  `;
}

function SplitEditor({ service, shares: [[current], [next, savedPercent]] }) {
  const [draft, setDraft] = useState(null);
  const [typed, setTyped] = useState("");
  const [error, setError] = useState(null);
  const percent = draft ?? savedPercent;
  const shares = [
    [current, 100 - percent],
    [next, percent],
  ];
  const reset = () => {
    setDraft(null);
    setTyped("");
    setError(null);
  };
  const save = () => {
    const shares = { [current]: 1 - percent / 100, [next]: percent / 100 };
    api.send("PUT", `/traffic/${encodeURIComponent(service)}`, { shares }).then(reset, setError);
  };
  const confirmation = html`
    <div class="note warn stack" style="margin-top:.75rem">
      <${ConfirmName} name=${service} typed=${typed} onInput=${setTyped}>
        ${percent}% of all calls will go to version ${next}.
      <//>
      <div class="row">
        <button class="btn primary" disabled=${typed !== service} onClick=${save}>
          Apply split
        </button>
        <button class="btn plain" onClick=${reset}>Cancel</button>
      </div>
    </div>
  `;
  return html`
    <${SplitBar} shares=${shares} />
    <label class="f" style="margin-top:.625rem">
      <span>Traffic share of ${next}</span>
      <input
        type="range"
        min="0"
        max="100"
        step="5"
        value=${percent}
        onInput=${(event) => setDraft(event.target.valueAsNumber)}
      />
    </label>
    ${draft != null && confirmation}
    ${
      error &&
      html`
        <${ErrorMessage} error=${error} />
      `
    }
  `;
}

function readOnlyReason(versionCount, canWrite) {
  if (versionCount === 1) return "To split the traffic, start an instance of another version.";
  if (versionCount > 2) {
    return "To split the traffic between more than two versions, use the microos route command.";
  }
  if (versionCount === 2 && canWrite) return null;
  return "To change the split, log in with an account that has the microos:route:write scope.";
}

export function TrafficSplit({ service }) {
  const shares = Object.entries(service.versions).map(([version, share]) => [
    version,
    Math.round(share * 100),
  ]);
  const hint = readOnlyReason(shares.length, useScope("microos:route:write"));
  const readOnly = html`
    <${SplitBar} shares=${shares} />
    <p class="dim" style="margin-top:.5rem">${hint}</p>
  `;
  return html`
    <section class="sec">
      <h2>Traffic split</h2>
      ${
        hint
          ? readOnly
          : html`
              <${SplitEditor} service=${service.name} shares=${shares} />
            `
      }
    </section>
  `;
}
