// Locks: lock holders and elected leaders.
import { useCluster } from "../context.js";
import { formatAge } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { EmptyState, NodeLink, None, StatusIcon } from "../widgets.js";

const LEADERS = "microos.leader";
const EXAMPLE = `async with node.sync.lock("ledger") as lease:
    ...  # exclusive access, protected by lease.token`;

function LeaseTable({ leases, kind, holder }) {
  const renderLease = ({ name, node, state, since, token, waiters }) => html`
    <tr key=${name}>
      <td class="strong break">${name}</td>
      <td>
        <span class="row">
          <${StatusIcon} status=${state} />
          <${NodeLink} name=${node} />
        </span>
      </td>
      <td class="mid soft">${formatAge(1000 * since)}</td>
      <td class="mid mono">${token}</td>
      <td class="n">
        ${
          waiters ||
          html`
            <${None} />
          `
        }
      </td>
    </tr>
  `;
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
          <th class="mid">Since</th>
          <th class="mid">Fencing token</th>
          <th class="n">Waiting</th>
        </tr>
      </thead>
      <tbody>${leases.map(renderLease)}</tbody>
    </table>
    ${leases.filter(({ state }) => state !== "alive").map(renderWarning)}
  `;
}

function Leases({ owners }) {
  const states = new Map(useCluster()?.nodes.map(({ name, state }) => [name, state]));
  const fallback = states.size ? "left" : "alive";
  const leases = owners.map((owner) => ({ ...owner, state: states.get(owner.node) ?? fallback }));
  const locks = leases.filter(({ namespace }) => namespace !== LEADERS);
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
                <${LeaseTable} leases=${locks} kind="Lock" holder="Holder" />
              `
            : noLocks
        }
      </section>
      <section class="sec">
        <h2>Leaders</h2>
        ${
          leaders.length
            ? html`
                <${LeaseTable} leases=${leaders} kind="Election" holder="Leader" />
              `
            : html`
                <p class="dim">No active leader elections.</p>
              `
        }
      </section>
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
