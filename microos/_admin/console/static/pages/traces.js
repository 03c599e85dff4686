// Traces: the search, and the waterfall of one trace with its critical path and logs.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { anchorAt, useWidth } from "../charts.js";
import { useFilters, useRoute, useTimeRange } from "../context.js";
import { formatAge, formatMs, formatTime, formatValue } from "../format.js";
import { html } from "../html.js";
import { exactEntries } from "../json.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import {
  EmptyState,
  NameSelect,
  NodeLink,
  SearchInput,
  Select,
  StatusIcon,
  TimeRangeSelect,
} from "../widgets.js";

const DURATIONS = [
  ["", "Any duration"],
  ["50", "Over 50 ms"],
  ["200", "Over 200 ms"],
  ["800", "Over 800 ms"],
];

// The icon and the color of each status. Only a failure is red.
const LOOKS = { failed: "error", retried: "warn" };

// Deeper spans aren't indented further, to leave room for their names.
const INDENT_MAX = 14;

const OUTCOMES = { ok: "Completed in", rejected: "Rejected after", cancelled: "Cancelled after" };

const STATUS_NOTES = {
  retried: "Another attempt succeeded, so this error didn't affect the request.",
  rejected: "A rejection is a valid response, and doesn't count as a failure.",
};

// Adds the fields that the page shows to a span, or to the summary of a trace.
function withDisplayFields(span) {
  // A name with a space, such as "GET /logo.png", isn't an endpoint, and neither is a step's name.
  const dot = span.name.includes(" ") || span.kind === "step" ? -1 : span.name.lastIndexOf(".");
  const service = span.name.slice(0, Math.max(0, dot)) || span.service || span.node;
  const { method, path } = (span.kind === "call" && span.fields) || {};
  return {
    ...span,
    service,
    endpoint: method ? `${method} ${path}` : span.name.slice(dot + 1),
    title: dot < 0 ? `${service} ${span.name}` : span.name,
    time: Math.floor(1000 * span.time),
    duration_ms: 1000 * span.duration,
  };
}

const summariesOf = ({ data }) => data.traces.map(withDisplayFields);

function traceOf({ data: { id, spans: rows, cause } }) {
  const spans = rows.map(({ span, depth, start, status }) => ({
    ...withDisplayFields(span),
    depth,
    status,
    start_ms: 1000 * start,
  }));
  // A process records these under its first service, which needn't be the one that they are for.
  for (const span of spans.filter(({ kind }) => ["step", "commit"].includes(kind))) {
    span.service = spans.find((each) => each.id === span.parent)?.service ?? span.service;
  }
  return { ...spans[0], id, spans, cause: spans.find((span) => span.id === cause) };
}

const endOf = (span) => span.start_ms + span.duration_ms;

// A scatter plot of start time against duration, on a logarithmic scale. `traces` is newest first.
function TracePlot({ traces }) {
  const [ref, width] = useWidth(900);
  const [height, left] = [132, 52];
  const from = traces.at(-1).time;
  const range = Math.max(1000, traces[0].time - from);
  const x = (share) => left + 6 + share * (width - left - 16);
  const y = (ms) => height - 22 - (Math.log10(Math.max(1, ms)) / 3.5) * (height - 34);
  const durationAxis = [1, 10, 100, 1000].map(
    (ms) => html`
      <line x1=${left} x2=${width} y1=${y(ms)} y2=${y(ms)} />
      <text x=${left - 6} y=${y(ms) + 4} text-anchor="end">${formatMs(ms)}</text>
    `,
  );
  const timeAxis = (width > 500 ? [0, 0.25, 0.5, 0.75, 1] : [0, 1]).map(
    (share) => html`
      <text x=${x(share)} y=${height - 4} text-anchor=${anchorAt(share)}>
        ${formatTime(from + share * range).slice(0, range < 600_000 ? 8 : 5)}
      </text>
    `,
  );
  const renderDot = ({ id, title, time, duration_ms, status }) => html`
    <a key=${id} tabindex="-1" href="#/traces/${id}" class=${LOOKS[status]}>
      <title>${title} ${formatMs(duration_ms)}</title>
      <circle cx=${x((time - from) / range)} cy=${y(duration_ms)} r=${LOOKS[status] ? 4 : 3} />
    </a>
  `;
  return html`
    <div ref=${ref}>
      <svg
        class="dots"
        height=${height}
        viewBox="0 0 ${width} ${height}"
        role="group"
        aria-label="Traces by time and duration"
      >
        ${durationAxis} ${timeAxis} ${traces.map(renderDot)}
      </svg>
    </div>
  `;
}

// A link may filter by a service or a node that no longer exists.
function including(items = [], name = null) {
  return !name || items.some((item) => item.name === name) ? items : [...items, { name }];
}

function Filters() {
  const [query, setFilter] = useFilters();
  const services = useApi("/services");
  const nodes = useApi("/nodes");
  const minimum = query.get("min_ms") ?? "";
  const isListed = DURATIONS.some(([ms]) => ms === minimum);
  return html`
    <div class="bar">
      <${SearchInput}
        class="grow"
        style="max-width:24rem"
        label="Search traces"
        placeholder="ID, span name, error or key=value"
        value=${query.get("text") ?? ""}
        onChange=${(event) => setFilter("text", event.target.value)}
      />
      <${NameSelect}
        label="Service"
        any="All services"
        items=${including(services.data, query.get("service"))}
        value=${query.get("service")}
        onChange=${(name) => setFilter("service", name)}
      />
      <${NameSelect}
        label="Node"
        any="All nodes"
        items=${including(nodes.data, query.get("node"))}
        value=${query.get("node")}
        onChange=${(name) => setFilter("node", name)}
      />
      <${Select}
        aria-label="Duration"
        options=${isListed ? DURATIONS : [...DURATIONS, [minimum, `Over ${minimum} ms`]]}
        value=${minimum}
        onChange=${(ms) => setFilter("min_ms", ms)}
      />
      <label class="row">
        <input
          type="checkbox"
          checked=${Boolean(query.get("errors"))}
          onChange=${(event) => setFilter("errors", event.target.checked && "1")}
        />
        Failed only
      </label>
    </div>
  `;
}

function TraceRow({ trace }) {
  const hasFailed = trace.status === "failed";
  const failure = html`
    <span class="error row">
      <${StatusIcon} status="error" />
      <span class="truncate" style="max-width:min(40rem,35vw)">${trace.error}</span>
    </span>
  `;
  return html`
    <tr class="go">
      <td class="dim nowrap">${formatTime(trace.time)}</td>
      <td><a class="cover break" href="#/traces/${trace.id}">${trace.title}</a></td>
      <td class="mid soft">
        ${trace.services?.filter((name) => name !== trace.service).join(", ")}
      </td>
      <td class="mid">
        ${
          hasFailed
            ? failure
            : html`
                <span class="dim" title=${trace.error}>${trace.status}</span>
              `
        }
      </td>
      <td class="n mid">${trace.spans || "–"}</td>
      <td class="n ${hasFailed ? "error" : ""}">${formatMs(trace.duration_ms)}</td>
    </tr>
  `;
}

function Results({ traces }) {
  const [query] = useFilters();
  if (!traces.length && !query.size) {
    return html`
      <${EmptyState} title="No traces yet">
        Every call creates a trace. All failed traces and a sample of the successful ones are
        stored.
      <//>
    `;
  }
  if (!traces.length) {
    const clear = html`
      <a class="btn" href="#/traces">Clear filters</a>
    `;
    return html`
      <${EmptyState} title="No matching traces" action=${clear}>
        Widen the time range or remove a filter.
      <//>
    `;
  }
  const rows = traces.slice(0, 60).map(
    (trace) => html`
      <${TraceRow} key=${trace.id} trace=${trace} />
    `,
  );
  return html`
    <div style="padding:1rem var(--pad) 3rem">
      <${TracePlot} traces=${traces} />
      <table style="margin-top:.75rem">
        <thead>
          <tr>
            <th>Started</th>
            <th>Endpoint</th>
            <th class="mid">Other services</th>
            <th class="mid">Status</th>
            <th class="n mid">Spans</th>
            <th class="n">Duration</th>
          </tr>
        </thead>
        <tbody>${rows}</tbody>
      </table>
    </div>
  `;
}

function TraceSearch() {
  const [query] = useFilters();
  const seconds = useTimeRange();
  const parameters = new URLSearchParams({
    service: query.get("service") ?? "",
    on: query.get("node") ?? "",
    text: query.get("text") ?? "",
    failed: Boolean(query.get("errors")),
    slower: query.get("min_ms") / 1000,
    limit: 200,
  });
  const reply = useApi(`/traces?${parameters}`, summariesOf);
  const tools = html`
    <button class="btn" onClick=${reply.retry}>Refresh</button>
    <${TimeRangeSelect} />
  `;
  // Someone who pastes an ID wants that trace, however old it is.
  const isId = /^[0-9a-f]{8,32}$/.test(parameters.get("text").trim());
  const renderData = (traces) => html`
    <${Filters} />
    <${Results}
      traces=${traces.filter(({ time }) => isId || time >= reply.meta.time - 1000 * seconds)}
    />
  `;
  return html`
    <${Page}
      title="Traces"
      reply=${reply}
      flush
      missingNote="Their spans are missing"
      tools=${tools}
    >
      ${renderData}
    <//>
  `;
}

// Returns the IDs of the spans that determined the total duration. From the end of each span, the
// path follows the child that ended last, then the last child that ended before that one started.
function criticalPath(spans) {
  const path = new Set();
  const follow = (span) => {
    path.add(span.id);
    let end = endOf(span);
    const children = spans.filter(({ parent }) => parent === span.id);
    for (const child of children.sort((a, b) => endOf(b) - endOf(a))) {
      if (endOf(child) <= end + 0.5) {
        follow(child);
        end = child.start_ms;
      }
    }
  };
  follow(spans[0]);
  return path;
}

// Returns a span's kind and status, leaving out what its name or its icon already says.
function notesOf({ kind, name, status }) {
  const notes = kind === name ? [] : [kind];
  if (!["ok", "failed"].includes(status)) notes.push(status);
  return notes.join(", ");
}

// `hidden` lists the span's descendants if it is collapsed. `onToggle` is absent for a leaf.
function SpanRow({ span, total, isCritical, isSelected, hidden, onSelect, onToggle }) {
  const left = (span.start_ms / total) * 100;
  const width = Math.min(100 - left, (span.duration_ms / total) * 100);
  const emphasis = LOOKS[span.status] ?? (isCritical ? "crit" : "");
  const icon = hidden?.some(({ status }) => status === "failed") ? "error" : LOOKS[span.status];
  const indent = `calc(${Math.min(span.depth, INDENT_MAX)} * var(--indent))`;
  // As in a file tree, the left arrow collapses a span and the right arrow expands it.
  const onKeyDown = (event) => {
    const row = event.currentTarget;
    const neighbors = { ArrowUp: row.previousElementSibling, ArrowDown: row.nextElementSibling };
    if (event.key === (hidden ? "ArrowRight" : "ArrowLeft")) onToggle?.();
    else if (event.key in neighbors) neighbors[event.key]?.querySelector(".sp")?.focus();
    else return;
    event.preventDefault();
  };
  const toggle = html`
    <button
      class="fold"
      style=${{ left: indent }}
      aria-expanded=${!hidden}
      aria-label="Children of ${span.kind} ${span.name}"
      onClick=${onToggle}
    >
      <svg class="icon" viewBox="0 0 12 12" aria-hidden="true">
        <path d="M4.5 2.5L8 6 4.5 9.5" />
      </svg>
    </button>
  `;
  return html`
    <div class="span-row" onKeyDown=${onKeyDown}>
      ${onToggle && toggle}
      <button class="sp" aria-pressed=${isSelected} onClick=${onSelect}>
        <span class="nm">
          <i style=${{ width: indent }} />
          <span class="truncate grow">
            <b>${span.service}</b>
            ${" "}
            <span class="soft">${span.endpoint}</span>
            ${" "}
            <span class="dim">${notesOf(span)}</span>
          </span>
          ${
            hidden &&
            html`
              <span class="dim">+${hidden.length}</span>
            `
          }
          ${
            icon &&
            html`
              <${StatusIcon} status=${icon} />
            `
          }
        </span>
        <span class="tr">
          <span class="ba ${emphasis}" style=${{ left: `${left}%`, width: `${width}%` }} />
          <span class="du" style=${{ left: `${left + width}%` }}>
            ${formatMs(span.duration_ms)}
          </span>
        </span>
      </button>
    </div>
  `;
}

function Traceback({ span }) {
  // Start at the end, which has the innermost frame and the exception.
  const ref = useRef();
  useLayoutEffect(() => {
    ref.current.scrollTop = ref.current.scrollHeight;
  }, [span.id]);
  return html`
    <section class="sec" style="margin-bottom:1.5rem">
      <h2>Traceback of ${span.name} on ${span.node}</h2>
      <pre ref=${ref} class="code wrap break traceback" tabindex="0">${span.traceback}</pre>
    </section>
  `;
}

function SpanDetail({ span }) {
  const error = html`
    <dt>${span.rejected ? "Rejection" : "Error"}</dt>
    <dd>
      <div class=${LOOKS[span.status]}>${span.error}</div>
      <div class="dim">${STATUS_NOTES[span.status]}</div>
    </dd>
  `;
  const attributes = exactEntries(span.fields ?? {}).map(
    ([name, value]) => html`
      <dt>${name}</dt>
      <dd class="mono">${formatValue(value)}</dd>
    `,
  );
  return html`
    <section class="sec">
      <h2>${span.service} ${span.endpoint}</h2>
      <dl class="kv">
        <dt>Node</dt>
        <dd><${NodeLink} name=${span.node} /></dd>
        <dt>Span ID</dt>
        <dd class="mono">${span.id}</dd>
        <dt>Start offset</dt>
        <dd>${formatMs(span.start_ms)}</dd>
        <dt>Duration</dt>
        <dd>${formatMs(span.duration_ms)}</dd>
        ${span.error && error} ${attributes}
      </dl>
    </section>
  `;
}

function TraceLogs({ trace }) {
  const lines = useApi(`/logs?level=debug&limit=1000&trace=${trace.id}`).data?.lines ?? [];
  const renderRecord = ({ level, time, node, text }) => html`
    <li class=${{ warning: "warn", error: "error", critical: "error" }[level] ?? "soft"}>
      <span class="dim">+${Math.max(0, Math.floor(1000 * time) - trace.time)} ms ${node}</span>
      ${" "}${text}
    </li>
  `;
  return html`
    <section class="sec">
      <div class="h">
        <h2>Logs</h2>
        <a class="link right" href="#/logs?trace=${trace.id}">All logs</a>
      </div>
      <ul class="mono" style="display:grid;gap:.25rem">
        ${
          lines.length
            ? lines.map(renderRecord)
            : html`
                <li class="dim">none</li>
              `
        }
      </ul>
    </section>
  `;
}

function headlineOf({ spans, cause, status, duration_ms }, path) {
  const took = formatMs(duration_ms);
  if (cause) {
    const failure = `${cause.name} failed on ${cause.node}`;
    return status === "failed"
      ? `Failed after ${took}: ${failure}`
      : `${OUTCOMES[status]} ${took}, but ${failure}`;
  }
  if (status !== "ok") return `${OUTCOMES[status]} ${took}`;
  const retry = spans.some((span) => span.status === "retried") ? " after a retry" : "";
  const [slowest = spans[0]] = spans
    .filter(({ id }) => path.has(id) && !spans.some((child) => child.parent === id))
    .sort((a, b) => b.duration_ms - a.duration_ms);
  const node = slowest.kind === "attempt" ? slowest.fields?.node : slowest.node;
  return `Completed in ${took}${retry}, most of it in ${slowest.service} on ${node}`;
}

// Returns the spans that are visible, each with its descendants if it is collapsed.
function visibleRows(spans, collapsed) {
  const rows = [];
  for (const [index, span] of spans.entries()) {
    const last = rows.at(-1);
    const hasChildren = spans[index + 1]?.depth > span.depth;
    if (last?.hidden && span.depth > last.span.depth) last.hidden.push(span);
    else rows.push({ span, hasChildren, hidden: collapsed.has(span.id) ? [] : null });
  }
  return rows;
}

function Waterfall({ trace }) {
  const [selectedId, setSelectedId] = useState(null);
  const [collapsed, setCollapsed] = useState(new Set());
  const { spans, cause } = trace;
  // An event handler may end long after the root span.
  const total = Math.max(...spans.map(endOf)) || 1;
  const path = criticalPath(spans);
  const selected = spans.find(({ id }) => id === selectedId) ?? cause ?? spans[0];
  const toggle = (id) => {
    const next = new Set(collapsed);
    if (!next.delete(id)) next.add(id);
    setCollapsed(next);
  };
  const message = (cause ?? trace).error;
  const error = html`
    ${cause ? "Error:" : "Response:"}${" "}
    <b>${message}</b>
  `;
  const axis = [0, 0.25, 0.5, 0.75].map(
    (share) => html`
      <span>${share ? formatMs(total * share) : "0"}</span>
    `,
  );
  const renderSpan = ({ span, hasChildren, hidden }) => html`
    <${SpanRow}
      key=${span.id}
      span=${span}
      total=${total}
      isCritical=${path.has(span.id)}
      isSelected=${span === selected}
      hidden=${hidden}
      onSelect=${() => setSelectedId(span.id)}
      onToggle=${hasChildren ? () => toggle(span.id) : null}
    />
  `;
  return html`
    <p class="headline" style="font-size:1.25rem">${headlineOf(trace, path)}</p>
    <p class="soft break" style="margin-bottom:1rem">
      ${formatTime(trace.time, true)}, ${formatAge(trace.time)}. ${spans.length} spans.
      ${(cause || trace.rejected) && error}
    </p>
    <div class="waterfall">
      <div class="ax">
        <span>Span</span>
        <div>${axis}</div>
      </div>
      ${visibleRows(spans, collapsed).map(renderSpan)}
    </div>
    <p class="dim" style="margin:.5rem 0 1.5rem">
      The critical path is highlighted. The arrow keys move between spans, and collapse or expand
      them.
    </p>
    ${
      selected.traceback &&
      html`
        <${Traceback} span=${selected} />
      `
    }
    <div class="half">
      <${SpanDetail} span=${selected} />
      <${TraceLogs} trace=${trace} />
    </div>
  `;
}

function TraceDetail({ id }) {
  const reply = useApi(`/traces/${id}`, traceOf);
  const tools = html`
    <span class="mono dim mid">${id}</span>
    <button class="btn mid" onClick=${() => navigator.clipboard?.writeText(location.href)}>
      Copy link
    </button>
  `;
  return html`
    <${Page}
      title=${reply.data?.title ?? id}
      parent=${["Traces", "#/traces"]}
      reply=${reply}
      missingNote="Their spans are missing"
      tools=${tools}
    >
      ${(trace) => html`
        <${Waterfall} trace=${trace} />
      `}
    <//>
  `;
}

export default function Traces() {
  const [, id] = useRoute().parts;
  return id
    ? html`
        <${TraceDetail} key=${id} id=${id} />
      `
    : html`
        <${TraceSearch} />
      `;
}
