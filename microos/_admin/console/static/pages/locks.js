// Locks: lock holders and elected leaders, their waiters, and the forced release.
import { useState } from "preact/hooks";
import * as api from "../api.js";
import { useCluster, useFilters, useHealth, useScope } from "../context.js";
import { formatAge, formatSeconds } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import {
  ConfirmName,
  Dialog,
  EmptyState,
  ErrorMessage,
  NodeLink,
  None,
  StatusIcon,
} from "../widgets.js";

const LEADERS = "microos.leader";
const EXAMPLE = `async with node.sync.lock("ledger") as lease:
    ...  # exclusive access, protected by lease.token`;

const processOf = ({ host, pid }) => `${host || "unknown host"}, process ${pid}`;

// `lease` is a copy from the moment that the dialog opened, so that a live update can't redirect
// the release to the next holder.
function ReleaseDialog({ lease, onClose }) {
  const { name, namespace, node, token } = lease;
  const [typed, setTyped] = useState("");
  const [reason, setReason] = useState("");
  const [{ pending, error }, setRequest] = useState({});
  const onSubmit = (event) => {
    event.preventDefault();
    setRequest({ pending: true });
    api
      .send("POST", "/locks/release", { name, namespace, fencing_token: token, reason })
      .then(onClose, (error) => setRequest({ error }));
  };
  return html`
    <${Dialog} label="Force release of ${name}" onClose=${onClose}>
      <form class="stack" style="padding:1.25rem" onSubmit=${onSubmit}>
        <h2 class="break">Force release of ${name}</h2>
        <p>
          This evicts ${node} (${processOf(lease)}) if it still has the fencing token ${token}. The
          next waiter takes over immediately.
        </p>
        <div class="note warn">
          <${ConfirmName} name=${name} typed=${typed} onInput=${setTyped}>
            The holder may still be running. Only storage that checks fencing tokens rejects its
            writes.
          <//>
        </div>
        <label class="f">
          <span>Reason (optional, recorded in the audit log)</span>
          <input
            maxlength="1000"
            value=${reason}
            onInput=${(event) => setReason(event.target.value)}
          />
        </label>
        ${
          error &&
          html`
            <${ErrorMessage} error=${error} />
          `
        }
        <div class="row" style="justify-content:flex-end">
          <button type="button" class="btn" onClick=${onClose}>Cancel</button>
          <button class="btn primary" disabled=${typed !== name || pending}>Force release</button>
        </div>
      </form>
    <//>
  `;
}

function Waiters({ count, queue = [], open }) {
  if (!count)
    return html`
      <${None} />
    `;
  if (!queue.length) return count;
  const renderWaiter = (waiter) => html`
    <div class="soft break">
      ${waiter.node} (${processOf(waiter)}), queued ${formatAge(1000 * waiter.since)}
    </div>
  `;
  return html`
    <details open=${open}>
      <summary>${count}</summary>
      ${queue.map(renderWaiter)} ${count > queue.length && `and ${count - queue.length} more`}
    </details>
  `;
}

function LeaseTable({ leases, kind, holder, selected, onRelease }) {
  const canRelease = useScope("microos:lock:write");
  const levelOf = useHealth("lock");
  const renderLease = (lease) => {
    const { name, namespace, node, state, age, token, waiters, queue } = lease;
    const level = levelOf(["default", LEADERS].includes(namespace) ? name : `${namespace}:${name}`);
    const release = html`
      <td class="n">
        <button class="link" aria-label="Release ${name}" onClick=${() => onRelease(lease)}>
          Release
        </button>
      </td>
    `;
    return html`
      <tr key=${`${name} ${token}`} class=${name === selected ? "on" : ""}>
        <td class="strong break">
          ${name}${" "}
          ${
            namespace !== "default" &&
            namespace !== LEADERS &&
            html`
              <span class="tag">${namespace}</span>
            `
          }
        </td>
        <td>
          <span class="row">
            <${StatusIcon} status=${(state === "alive" && level) || state} />
            <${NodeLink} name=${node} />
          </span>
          <div class="dim break">${processOf(lease)}</div>
        </td>
        <td class="soft">${formatSeconds(age)}</td>
        <td class="mid mono">${token}</td>
        <td><${Waiters} count=${waiters} queue=${queue} open=${name === selected} /></td>
        ${canRelease && release}
      </tr>
    `;
  };
  const renderWarning = ({ name, node, state }) => html`
    <p class="note warn" style="margin-top:.75rem">
      <b>${node}</b>
      ${" "}${state === "left" ? "has left" : `is ${state}`} but still holds${" "}
      <b>${name}</b>
      . When its lease expires, the next node gets a higher fencing token. Storage that checks the
      token rejects later writes from ${node}.
    </p>
  `;
  return html`
    <table>
      <thead>
        <tr>
          <th>${kind}</th>
          <th>${holder}</th>
          <th>Held for</th>
          <th class="mid">Fencing token</th>
          <th>Waiting</th>
          ${
            canRelease &&
            html`
              <th><span class="sr">Actions</span></th>
            `
          }
        </tr>
      </thead>
      <tbody>${leases.map(renderLease)}</tbody>
    </table>
    ${leases.filter(({ state }) => state !== "alive").map(renderWarning)}
  `;
}

function Leases({ owners }) {
  const selected = useFilters()[0].get("name");
  const canRelease = useScope("microos:lock:write");
  const [releasing, setReleasing] = useState(null);
  const table = { selected, onRelease: setReleasing };
  const states = new Map(useCluster()?.nodes.map(({ name, state }) => [name, state]));
  const fallback = states.size ? "left" : "alive";
  const leases = owners.map((owner) => ({ ...owner, state: states.get(owner.node) ?? fallback }));
  const locks = leases.filter(({ namespace }) => namespace !== LEADERS);
  locks.sort((a, b) => (b.name === selected) - (a.name === selected));
  const leaders = leases.filter(({ namespace }) => namespace === LEADERS);
  const noLocks = html`
    <${EmptyState} title="No locks held" example=${EXAMPLE}>
      Locks appear here while they are held.
    <//>
  `;
  return html`
    <div class="stack" style="gap:2rem">
      <section class="sec">
        <h2>Locks</h2>
        ${
          locks.length
            ? html`
                <${LeaseTable} leases=${locks} kind="Lock" holder="Holder" ...${table} />
              `
            : noLocks
        }
      </section>
      <section class="sec">
        <h2>Leaders</h2>
        ${
          leaders.length
            ? html`
                <${LeaseTable} leases=${leaders} kind="Election" holder="Leader" ...${table} />
              `
            : html`
                <p class="dim">No active leader elections.</p>
              `
        }
      </section>
      ${
        !canRelease &&
        owners.length > 0 &&
        html`
          <p class="dim">
            To force a release, run microos unlock, or log in with an account that has the
            microos:lock:write scope.
          </p>
        `
      }
      ${
        releasing &&
        html`
          <${ReleaseDialog} lease=${releasing} onClose=${() => setReleasing(null)} />
        `
      }
    </div>
  `;
}

export default function Locks() {
  const reply = useApi("/locks");
  return html`
    <${Page} title="Locks and leaders" reply=${reply}>
      ${(data) => html`
        <${Leases} owners=${data} />
      `}
    <//>
  `;
}
