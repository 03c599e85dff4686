// The layout of every page: its title, the nodes that responded, and loading and error states.
import { useEffect } from "preact/hooks";
import { useCluster } from "./context.js";
import { formatAge, formatNumber } from "./format.js";
import { html } from "./html.js";
import { EmptyState } from "./widgets.js";

const MAX_TICKS = 24;
const MAX_NAMES = 4;

// One tick per node. In a large cluster, the ticks show the proportion that responded.
function Ticks({ nodes, responded, stale }) {
  const count = Math.min(nodes, MAX_TICKS);
  const filled = Math.floor((count * responded) / nodes);
  const stateOf = (i) => (stale ? "stale" : i < filled ? "" : "missing");
  return html`
    <span class="ticks ${count > 12 ? "many" : ""}" aria-hidden="true">
      ${Array.from(
        { length: count },
        (_, i) => html`
          <i class=${stateOf(i)} />
        `,
      )}
    </span>
  `;
}

function describeMissing(missing) {
  const names = missing.slice(0, MAX_NAMES).map(({ node, reason }) => `${node} (${reason})`);
  const others = missing.length - names.length;
  return names.join(", ") + (others ? ` and ${others} more` : "");
}

const unavailable = (error) => `This ${error.isFromNode ? "data" : "node"} is unavailable`;

// The line below the title, which says where the data came from and what is missing.
function NodeResponses({ reply: { meta, error, retry }, missingNote = "Their data is missing" }) {
  const cluster = useCluster();
  let content;
  if (error && !meta) {
    const summary = error.kind === "rejected" ? "The request was rejected" : unavailable(error);
    content = html`
      <b>${summary}</b>
      <span class="truncate mid">${error.message}</span>
    `;
  } else if (!meta) {
    const ticks = (cluster?.nodes ?? [1, 2, 3]).map(
      () => html`
        <i class="loading" />
      `,
    );
    content = html`
      <span class="ticks">${ticks}</span>
      Waiting for node responses…
    `;
  } else if (error) {
    content = html`
      <${Ticks} nodes=${meta.nodes} stale />
      <b>${error.isFromNode ? "Update failed" : "Connection lost"}</b>
      <span class="truncate">
        Showing data from ${formatAge(meta.time)}. ${error.isFromNode && error.message}
      </span>
    `;
  } else if (meta.replica) {
    const { index, lag } = meta.replica;
    const progress = lag ? `${formatNumber(lag)} entries behind the leader` : "up to date";
    content = html`
      <${Ticks} nodes=${1} responded=${1} />
      <b>Read from the local replica on ${meta.coordinator}</b>
      <span class="truncate mid">Raft index ${formatNumber(index)}, ${progress}</span>
    `;
  } else if (meta.missing.length) {
    content = html`
      <${Ticks} nodes=${meta.nodes} responded=${meta.responded} />
      <b>${meta.missing.length} of ${meta.nodes} nodes did not respond</b>
      <span class="truncate mid">${describeMissing(meta.missing)}. ${missingNote}.</span>
    `;
  } else {
    content = html`
      <${Ticks} nodes=${meta.nodes} responded=${meta.responded} />
      <b>${meta.nodes === 1 ? "The only node" : `All ${meta.nodes} nodes`} responded</b>
      <span class="truncate mid">in ${meta.duration_ms} ms via ${meta.coordinator}</span>
    `;
  }
  const partial = Boolean(error || (meta && !meta.replica && meta.missing.length));
  return html`
    <div class="responses ${partial ? "partial" : ""}" role="status">
      ${content}
      ${
        partial &&
        html`
          <button class="link" onClick=${retry}>Retry</button>
        `
      }
    </div>
  `;
}

function Skeleton() {
  const bars = Array.from(
    { length: 9 },
    (_, i) => html`
      <i class=${i === 2 ? "tall" : null} />
    `,
  );
  return html`
    <div class="skeleton" aria-label="Loading">${bars}</div>
  `;
}

function LoadError({ error, retry }) {
  const button = html`
    <button class="btn primary" onClick=${retry}>Retry</button>
  `;
  if (error.status === 404) {
    return html`
      <${EmptyState} title="Not found" action=${button}>${error.message}<//>
    `;
  }
  if (error.kind === "rejected") {
    return html`
      <${EmptyState} title="Access denied">${error.message}<//>
    `;
  }
  if (error.isFromNode) {
    return html`
      <${EmptyState} title=${unavailable(error)} action=${button}>${error.message}<//>
    `;
  }
  return html`
    <${EmptyState} title=${unavailable(error)} action=${button}>
      Every node serves this console. Open it on another node, or check the process at this address.
      The rest of the cluster may still be running.
    <//>
  `;
}

// `reply` is the result of `useApi`, and `children` is a function that renders its data. `parent`
// is a breadcrumb as [label, href], `missingNote` explains the effect of nodes that did not
// respond, and `flush` removes the padding.
export function Page({ title, parent, tools, reply, missingNote, flush, children }) {
  const { data, error, retry } = reply;
  useEffect(() => {
    document.title = `${title} · microos`;
  }, [title]);
  const breadcrumb =
    parent &&
    html`
      <a href=${parent[1]}>${parent[0]}</a>
      <span class="dim" aria-hidden="true">/</span>
    `;
  const fallback = error
    ? html`
        <${LoadError} error=${error} retry=${retry} />
      `
    : html`
        <${Skeleton} />
      `;
  return html`
    <header class="head">
      <div class="head-row">
        <h1>
          ${breadcrumb}
          <span class="truncate">${title}</span>
        </h1>
        <div class="tools">${tools}</div>
      </div>
      <${NodeResponses} reply=${reply} missingNote=${missingNote} />
    </header>
    <div class="body ${flush && data ? "flush" : ""}">${data ? children(data) : fallback}</div>
  `;
}
