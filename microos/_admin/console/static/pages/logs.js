// Logs: search, histogram and live tail.
import { useEffect, useRef, useState } from "preact/hooks";
import * as api from "../api.js";
import { useFilters, useTimeRange } from "../context.js";
import { formatTime, formatValue } from "../format.js";
import { html } from "../html.js";
import { exactEntries } from "../json.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { EmptyState, NameSelect, SearchInput, TimeRangeSelect } from "../widgets.js";

const LEVELS = [
  ["", "All"],
  ["info", "Info"],
  ["warning", "Warn"],
  ["error", "Error"],
];
const LEVEL_CLASS = { error: "error", warn: "warn", debug: "dim" };
const LEVEL_NAMES = { warning: "warn", critical: "error" };
const MAX_SEARCH_RESULTS = 120;
const MAX_LIVE_RECORDS = 500;
const CLOCK_SKEW_MS = 5000;

const idOf = (record) => record.time + record.text + record.node;

const recordOf = ({ time, level, fields, traceback, ...line }) => ({
  ...line,
  time: Math.floor(1000 * time),
  level: LEVEL_NAMES[level] ?? level,
  fields: traceback ? { ...fields, traceback } : fields,
});

// Translates the filters in the URL into the parameters of the API.
function parametersOf(query) {
  const parameters = new URLSearchParams({ level: "debug", on: query.get("node") ?? "" });
  for (const name of ["level", "service", "text", "trace"]) {
    if (query.get(name)) parameters.set(name, query.get(name));
  }
  return parameters.toString();
}

function histogramOf(records, end, seconds) {
  const bins = Array.from({ length: 60 }, () => ({ total: 0, errors: 0 }));
  for (const { time, level } of records) {
    const bin = bins[Math.min(59, Math.floor(60 * (1 - (end - time) / (1000 * seconds))))];
    bin.total += 1;
    bin.errors += level === "error";
  }
  return bins;
}

// Follows the log from the search whose metadata is `meta`. New records are released four times a
// second, but held back while `isBusy()`, so that the list never moves under the reader.
function useTail(filters, meta, isBusy) {
  const [records, setRecords] = useState([]);
  const [waiting, setWaiting] = useState(0);
  const buffer = useRef([]);
  const latestIsBusy = useRef();
  latestIsBusy.current = isBusy;
  useEffect(() => {
    setRecords([]);
    buffer.current = [];
    if (!meta) return;
    // The stream overlaps the search because clocks differ. The page removes the duplicates.
    const since = (meta.time - meta.duration_ms - CLOCK_SKEW_MS) / 1000;
    const onLine = (line) => buffer.current.push(recordOf(line));
    return api.subscribe(`/logs/tail?${filters}&since=${since}`, onLine);
  }, [filters, meta]);
  useEffect(() => {
    const timer = setInterval(() => {
      if (buffer.current.length && !latestIsBusy.current()) {
        const released = buffer.current.splice(0).reverse();
        setRecords((old) => [...released, ...old].slice(0, MAX_LIVE_RECORDS));
      }
      buffer.current = buffer.current.slice(-MAX_LIVE_RECORDS);
      setWaiting(buffer.current.length);
    }, 250);
    return () => clearInterval(timer);
  }, []);
  return { records, waiting };
}

function Filters({ nodes }) {
  const [query, setFilter] = useFilters();
  const services = useApi("/services");
  const renderLevel = ([level, label]) => html`
    <button
      type="button"
      aria-pressed=${level === (query.get("level") ?? "")}
      onClick=${() => setFilter("level", level)}
    >
      ${label}
    </button>
  `;
  const traceFilter = html`
    <button class="tag accent" title="Remove the trace filter" onClick=${() => setFilter("trace")}>
      trace ${query.get("trace")} ×
    </button>
  `;
  return html`
    <div class="bar">
      <${SearchInput}
        class="grow"
        style="max-width:24rem"
        label="Search messages"
        value=${query.get("text") ?? ""}
        onInput=${(event) => setFilter("text", event.target.value)}
      />
      <div class="seg" role="group" aria-label="Minimum level">${LEVELS.map(renderLevel)}</div>
      <${NameSelect}
        label="Service"
        any="All services"
        items=${services.data}
        value=${query.get("service")}
        onChange=${(name) => setFilter("service", name)}
      />
      <${NameSelect}
        label="Node"
        any="All nodes"
        items=${nodes}
        value=${query.get("node")}
        onChange=${(name) => setFilter("node", name)}
      />
      ${query.get("trace") && traceFilter}
    </div>
  `;
}

function Histogram({ bins }) {
  const max = Math.max(1, ...bins.map(({ total }) => total));
  const styleFor = (count) => ({ height: `${(count / max) * 100}%` });
  const renderBin = ({ total, errors }) => html`
    <i>
      <u class="error" style=${styleFor(errors)} />
      <u style=${styleFor(total - errors)} />
    </i>
  `;
  return html`
    <div class="bars" role="img" aria-label="Logs over time, errors in red">
      ${bins.map(renderBin)}
    </div>
  `;
}

function RecordDetails({ record: { fields, trace, service } }) {
  const [, setFilter] = useFilters();
  const renderField = ([name, value]) => html`
    <span style="white-space:pre-wrap">
      <span class="dim">${name}</span>
      ${" "}${formatValue(value)}
    </span>
  `;
  return html`
    <div class="more">
      ${exactEntries(fields).map(renderField)}
      <span class="row gap" style="margin-top:.25rem">
        ${
          trace &&
          html`
            <a class="link" href="#/traces/${trace}">Open trace</a>
          `
        }
        <button class="link" onClick=${() => setFilter("service", service)}>
          Filter by ${service}
        </button>
      </span>
    </div>
  `;
}

function Record({ record, expanded, onToggle }) {
  const { time, level, service, node, text, fields, trace } = record;
  const summary = exactEntries(fields)
    .filter(([name]) => name !== "traceback")
    .map(([name, value]) => `${name}=${formatValue(value)}`)
    .join(" ")
    .slice(0, 160);
  return html`
    <div>
      <button class="ln ${level}-l" aria-expanded=${expanded} onClick=${onToggle}>
        <span class="dim">${formatTime(time, true)}</span>
        <span class="lv ${LEVEL_CLASS[level] ?? "soft"}">${level}</span>
        <span class="soft truncate">
          ${service}${" "}
          <span class="dim">${node}</span>
        </span>
        <span class="tx">
          ${text}${" "}
          <span class="dim">${summary}</span>
        </span>
        <span class="dim wide n">${trace?.slice(0, 8)}</span>
      </button>
      ${
        expanded &&
        html`
          <${RecordDetails} record=${record} />
        `
      }
    </div>
  `;
}

function Results({ records, histogram, expandedId, onExpand, onHover }) {
  const [query] = useFilters();
  if (!records.length && !query.size) {
    return html`
      <${EmptyState} title="No logs yet">Logs appear here as services write them.<//>
    `;
  }
  if (!records.length) {
    const clear = html`
      <a class="btn" href="#/logs">Clear filters</a>
    `;
    return html`
      <${EmptyState} title="No matching logs" action=${clear}>
        New matching logs appear here automatically.
      <//>
    `;
  }
  const unique = [...new Map(records.map((record) => [idOf(record), record]))];
  const renderRecord = ([id, record]) => html`
    <${Record}
      key=${id}
      record=${record}
      expanded=${id === expandedId}
      onToggle=${() => onExpand(id === expandedId ? null : id)}
    />
  `;
  return html`
    <${Histogram} bins=${histogram} />
    <div
      class="logs ${query.get("level") === "error" ? "same" : ""}"
      onPointerEnter=${() => onHover(true)}
      onPointerLeave=${() => onHover(false)}
      style="padding:.5rem 0 3rem"
    >
      ${unique.sort(([, a], [, b]) => b.time - a.time).map(renderRecord)}
    </div>
  `;
}

export default function Logs() {
  const [query] = useFilters();
  const [seconds, parameters] = [useTimeRange(), parametersOf(query)];
  const reply = useApi(`/logs?limit=1000&${parameters}`);
  const nodes = useApi("/nodes").data;
  const [following, setFollowing] = useState(true);
  const [expandedId, setExpandedId] = useState(null);
  const hovered = useRef(false);
  const isBusy = () => !following || hovered.current || expandedId || scrollY >= 40;
  const tail = useTail(parameters, reply.meta, isBusy);
  const onToggle = () => {
    if (tail.waiting && following) {
      setExpandedId(null);
      hovered.current = false;
      scrollTo(0, 0);
    } else {
      setFollowing(!following);
    }
  };
  const tools = html`
    <span class="dim mid" aria-live="off">${tail.waiting > 0 && `${tail.waiting} new`}</span>
    <button class="btn" style="min-width:4.5rem" onClick=${onToggle}>
      ${following && !tail.waiting ? "Pause" : "Resume"}
    </button>
    <${TimeRangeSelect} />
  `;
  // A record can only be attributed to a service if its node hosts no others.
  const dedicated = (nodes ?? []).filter(({ services }) => services.length === 1);
  const services = new Map(dedicated.map((node) => [node.name, node.services[0].split(" ")[0]]));
  const withService = (record) => ({ ...record, service: services.get(record.node) ?? "" });
  const end = reply.meta?.time;
  const found = reply.data?.lines.map(recordOf).filter(({ time }) => time >= end - 1000 * seconds);
  const renderData = () => html`
    <${Filters} nodes=${nodes} />
    <${Results}
      records=${[...tail.records, ...found.slice(-MAX_SEARCH_RESULTS).reverse()].map(withService)}
      histogram=${histogramOf(found, end, seconds)}
      expandedId=${expandedId}
      onExpand=${setExpandedId}
      onHover=${(isOver) => (hovered.current = isOver)}
    />
  `;
  return html`
    <${Page} title="Logs" reply=${reply} flush missingNote="Their logs are missing" tools=${tools}>
      ${renderData}
    <//>
  `;
}
