// Access: a permission check, the access rules and the accounts.
import { useEffect, useState } from "preact/hooks";
import * as api from "../api.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { EmptyState, NameSelect, None, StatusIcon } from "../widgets.js";

const MODES = {
  off: "Authorization is off. All requests are allowed.",
  permissive: "Permissive mode: violations are counted, but nothing is denied.",
  enforce: "The policy is enforced.",
};

function Decision({ error, allowed, reason }) {
  if (error)
    return html`
      <span class="soft">${error.message}</span>
    `;
  return html`
    <${StatusIcon} status=${allowed ? "ok" : "dead"} />
    <span>
      <b>${allowed ? "Allowed" : "Denied"}:</b>
      ${" "}${reason}
    </span>
  `;
}

function PermissionCheck({ accounts, decision, onDecision }) {
  const [subject, setSubject] = useState(accounts[0]?.name ?? "");
  const [resource, setResource] = useState("");
  useEffect(() => {
    if (!resource) {
      onDecision(null);
      return;
    }
    const explain = () =>
      api.send("POST", "/access/explain", { account: subject, resource }).then(
        ({ data }) => onDecision(data),
        (error) => onDecision({ error }),
      );
    const timer = setTimeout(explain, 150);
    return () => clearTimeout(timer);
  }, [subject, resource, onDecision]);
  return html`
    <section class="sec">
      <h2>Permission check</h2>
      <form class="row wrap" onSubmit=${(event) => event.preventDefault()}>
        <span>Can</span>
        <${NameSelect}
          label="Account"
          any="an anonymous caller"
          items=${accounts}
          value=${subject}
          onChange=${setSubject}
        />
        <span>access</span>
        <input
          class="mono"
          style="flex:1 1 12rem;max-width:22rem"
          data-find
          aria-label="Resource"
          placeholder="orders.place"
          value=${resource}
          onInput=${(event) => setResource(event.target.value)}
        />
        <span>?</span>
      </form>
      <p role="status" class="row" style="min-height:2.5rem;font-size:1rem">
        ${
          decision &&
          html`
            <${Decision} ...${decision} />
          `
        }
      </p>
    </section>
  `;
}

function Scope({ scope }) {
  if (scope === "") return "anyone";
  if (scope === "*") return "any account";
  return html`
    scope${" "}
    <span class="mono">${scope}</span>
  `;
}

function Rules({ rules, matchedId }) {
  if (!rules.length) {
    return html`
      <${EmptyState}
        title="No rules yet"
        example="microos policy allow orders.place --scope orders:write"
      >
        Rules decide which accounts and services can call an endpoint or access data.
      <//>
    `;
  }
  const renderRule = ({ number, allow, resource, scope, source, priority }) => html`
    <tr class=${number === matchedId ? `match ${allow ? "allow" : "deny"}` : ""}>
      <td class="n dim">${number}</td>
      <td class=${allow ? "strong" : "error strong"}>${allow ? "allow" : "deny"}</td>
      <td class="mono break">${resource}</td>
      <td><${Scope} scope=${scope} /></td>
      <td class="mono">${source === "*" ? "any service" : source}</td>
      <td class="n">${priority}</td>
    </tr>
  `;
  return html`
    <p class="dim" style="margin-bottom:.375rem">
      Rules are evaluated in this order. The first match wins.
    </p>
    <table class="rules">
      <thead>
        <tr>
          <th class="n" style="width:2rem">#</th>
          <th>Effect</th>
          <th>Resource</th>
          <th>Applies to</th>
          <th>Caller</th>
          <th class="n">Priority</th>
        </tr>
      </thead>
      <tbody>${rules.map(renderRule)}</tbody>
    </table>
  `;
}

function Accounts({ accounts }) {
  if (!accounts.length) {
    return html`
      <${EmptyState}
        title="No accounts yet"
        example="microos account create ann --user --scope microos:admin"
      >
        Without accounts, only the node's owner can make changes here.
      <//>
    `;
  }
  const renderAccount = ({ name, kind, scopes, disabled }) => html`
    <tr key=${name}>
      <td class="strong">${name}</td>
      <td class="mid soft">${kind}</td>
      <td class="break">
        ${
          scopes.join(", ") ||
          html`
            <${None} />
          `
        }
      </td>
      <td class="n">
        ${
          disabled
            ? html`
                <span class="warn">disabled</span>
              `
            : "active"
        }
      </td>
    </tr>
  `;
  return html`
    <table>
      <thead>
        <tr>
          <th>Name</th>
          <th class="mid">Type</th>
          <th>Scopes</th>
          <th class="n">Status</th>
        </tr>
      </thead>
      <tbody>${accounts.map(renderAccount)}</tbody>
    </table>
  `;
}

function Policy({ mode, accounts, rules }) {
  const [decision, setDecision] = useState(null);
  return html`
    <div class="stack" style="gap:1.75rem">
      <p class="row">
        <${StatusIcon} status=${mode === "enforce" ? "ok" : "warn"} />
        <b>${MODES[mode] ?? mode}</b>
      </p>
      <${PermissionCheck} accounts=${accounts} decision=${decision} onDecision=${setDecision} />
      <section class="sec">
        <h2>Rules</h2>
        <${Rules} rules=${rules} matchedId=${decision?.rule} />
      </section>
      <section class="sec">
        <h2>Accounts</h2>
        <${Accounts} accounts=${accounts} />
      </section>
    </div>
  `;
}

export default function Access() {
  const reply = useApi("/access");
  return html`
    <${Page} title="Access" reply=${reply}>
      ${(data) => html`
        <${Policy} ...${data} />
      `}
    <//>
  `;
}
