// Services: the list, and for one service its latency, endpoints, instances and traffic split.
import { useState } from "preact/hooks";
import { Chart, Sparkline } from "../charts.js";
import { useRoute, useTimeRange } from "../context.js";
import { errorLevel, formatAge, formatMs, formatPercent, formatRate } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { AlertText, EmptyState, SearchInput, StatusIcon, TimeRangeSelect } from "../widgets.js";
import { CallDialog } from "./call-dialog.js";
import { FailingChecks, ForgetButton } from "./outages.js";
import { TrafficSplit } from "./traffic-split.js";

const SLOW_P99_MS = 500;
const CHECK_ICONS = { warning: "warn", critical: "error" };

function CallStatsHeaders() {
  return html`
    <th class="n">Calls</th>
    <th class="n mid">Median</th>
    <th class="n mid">p99</th>
    <th class="n wide" title="Business errors and 4xx responses, which aren't failures">
      Rejected
    </th>
    <th class="n mid" title="Requests that were refused because of overload">Shed</th>
    <th class="n">Error rate</th>
  `;
}

function CallStatsCells({ stats }) {
  const level = errorLevel(stats.error_rate);
  return html`
    <td class="n">
      <span class="row" style="justify-content:flex-end">
        <span class="mid"><${Sparkline} values=${stats.rate_history} width=${64} /></span>
        <span class="w">${formatRate(stats.rate)}</span>
      </span>
    </td>
    <td class="n mid">${formatMs(stats.p50_ms)}</td>
    <td class="n mid ${stats.p99_ms > SLOW_P99_MS ? "error" : ""}">${formatMs(stats.p99_ms)}</td>
    <td class="n wide">${formatPercent(stats.rejection_rate)}</td>
    <td class="n mid ${errorLevel(stats.shed_rate)}">${formatPercent(stats.shed_rate)}</td>
    <td class="n">
      <span class="row" style="justify-content:flex-end">
        <${Sparkline}
          values=${stats.error_rate_history}
          level=${level && "error"}
          min=${0.01}
          width=${48}
        />
        <span class=${level} style="min-width:3rem">${formatPercent(stats.error_rate)}</span>
      </span>
    </td>
  `;
}

function VersionTag({ version, share }) {
  const percent = html`
    <span class="dim" style="margin-left:.25rem">${Math.round(share * 100)}%</span>
  `;
  return html`
    <span class="tag">${version || "none"} ${share < 1 && percent}</span>
  `;
}

function ServiceRow({ service }) {
  const { name, health, instances, instances_up, down_since, clusters } = service;
  const tags = Object.entries(service.versions).map(
    ([version, share]) => html`
      <${VersionTag} version=${version} share=${share} />
    `,
  );
  const imports = clusters.map(
    (cluster) => html`
      <span class="tag">cluster ${cluster}</span>
    `,
  );
  const down = html`
    <span class="error nowrap" title=${new Date(down_since).toLocaleString("en-GB")}>
      went down ${formatAge(down_since)}
    </span>
  `;
  const degraded = html`
    <span class="warn">${instances_up} of ${instances}</span>
  `;
  const count = instances_up === instances ? instances || "imported" : degraded;
  return html`
    <tr class="go">
      <td>
        <span class="row">
          <${StatusIcon} status=${health === "ok" ? "alive" : health} />
          <span class="truncate">
            <a class="cover" href="#/services/${encodeURIComponent(name)}">${name}</a>
          </span>
        </span>
      </td>
      <td class="wide"><span class="row" style="gap:.25rem">${tags}${imports}</span></td>
      <td class="mid">${down_since ? down : count}</td>
      <${CallStatsCells} stats=${service} />
    </tr>
  `;
}

function ServiceTable({ services, filter }) {
  if (!services.length) {
    return html`
      <${EmptyState} title="No services yet">
        Services appear here once a node that hosts them joins the cluster.
      <//>
    `;
  }
  const rows = services
    .filter(({ name }) => name.includes(filter))
    .sort((a, b) => !a.down_since - !b.down_since || b.error_rate - a.error_rate)
    .map(
      (service) => html`
        <${ServiceRow} key=${service.name} service=${service} />
      `,
    );
  return html`
    <table>
      <thead>
        <tr>
          <th>Service</th>
          <th class="wide">Versions</th>
          <th class="mid">Instances</th>
          <${CallStatsHeaders} />
        </tr>
      </thead>
      <tbody>${rows}</tbody>
    </table>
  `;
}

function ServiceList() {
  const reply = useApi(`/services?span=${useTimeRange()}`);
  const [filter, setFilter] = useState("");
  const tools = html`
    <${SearchInput}
      class="mid"
      label="Filter services"
      placeholder="Filter"
      value=${filter}
      onInput=${(event) => setFilter(event.target.value)}
    />
    <${TimeRangeSelect} />
  `;
  return html`
    <${Page}
      title="Services"
      reply=${reply}
      missingNote="Their calls are not counted"
      tools=${tools}
    >
      ${(services) => html`
        <${ServiceTable} services=${services} filter=${filter} />
      `}
    <//>
  `;
}

function ServiceAlert({ level, title, text, advice, links }) {
  const elsewhere = links.filter(({ href }) => href !== location.hash.split("?")[0]);
  return html`
    <div class="note ${level}">
      <b>${title}.</b>
      ${" "}
      <${AlertText} text=${text} advice=${advice} />
      <span class="row gap" style="margin-top:.25rem">
        ${elsewhere.map(
          ({ href, label }) => html`
            <a class="link" href=${href}>${label}</a>
          `,
        )}
      </span>
    </div>
  `;
}

function Downtime({ name, down_since }) {
  return html`
    <section class="sec">
      <h2>Down since ${new Date(down_since).toLocaleString("en-GB")}</h2>
      <${ForgetButton} kind="service" name=${name} />
    </section>
  `;
}

function Latency({ service: { latency, p99_ms, annotations } }) {
  const seconds = useTimeRange();
  const now = Date.now();
  const p99Color = p99_ms > SLOW_P99_MS ? "var(--error-mark)" : "var(--accent)";
  const series = [
    { name: "median", color: "var(--accent-2)", points: latency.p50 },
    { name: "p99", color: p99Color, points: latency.p99 },
  ];
  return html`
    <section class="sec">
      <h2>Latency</h2>
      <${Chart}
        label="Latency"
        from=${now - seconds * 1000}
        to=${now}
        format=${formatMs}
        annotations=${annotations}
        series=${series}
      />
    </section>
  `;
}

function Connections({ service: { callers, dependencies } }) {
  const seconds = useTimeRange();
  const renderRow = (name, relation, { rate, p50_ms, error_rate }) => html`
    <tr class="go">
      <td>
        <a class="cover" href="#/services/${name}">${name}</a>
        ${" "}
        <span class="dim">${relation}</span>
      </td>
      <td class="n">${formatRate(rate)}</td>
      <td class="n mid">${formatMs(p50_ms)}</td>
      <td class="n ${errorLevel(error_rate)}">${formatPercent(error_rate)}</td>
    </tr>
  `;
  const rows = [
    ...callers.map((edge) => renderRow(edge.from, "caller", edge)),
    ...dependencies.map((edge) => renderRow(edge.to, "dependency", edge)),
  ];
  const noCalls = html`
    <tr><td class="dim">No calls in the last ${seconds / 60} min.</td></tr>
  `;
  return html`
    <section class="sec">
      <h2>Callers and dependencies</h2>
      <table><tbody>${rows.length ? rows : noCalls}</tbody></table>
    </section>
  `;
}

function Routes({ routes }) {
  if (!routes.length) return null;
  const renderRoute = (route) => html`
    <tr key=${route.name}>
      <td class="mono strong break">${route.name}</td>
      <${CallStatsCells} stats=${route} />
    </tr>
  `;
  return html`
    <section class="sec">
      <h2>HTTP routes</h2>
      <table>
        <thead>
          <tr>
            <th>Route</th>
            <${CallStatsHeaders} />
          </tr>
        </thead>
        <tbody>${routes.toSorted((a, b) => b.error_rate - a.error_rate).map(renderRoute)}</tbody>
      </table>
    </section>
  `;
}

function Endpoints({ endpoints, onTry }) {
  if (!endpoints.length) return null;
  const idempotent = html`
    <span
      class="dim mid"
      title="Repeating a call has no additional effect, so it is safe to retry."
    >
      idempotent
    </span>
  `;
  const renderEndpoint = (endpoint) => html`
    <tr class="go" key=${endpoint.name}>
      <td>
        <span class="row wrap" style="gap:0 .5rem">
          <span class="mono strong">${endpoint.name}</span>
          <span class="dim mono wide truncate">
            (${Object.keys(endpoint.parameters.properties).join(", ")})
          </span>
          ${endpoint.idempotent && idempotent}
        </span>
      </td>
      <${CallStatsCells} stats=${endpoint} />
      <td class="n">
        <button
          class="link cover"
          aria-label="Try ${endpoint.name}"
          onClick=${() => onTry(endpoint)}
        >
          Try
        </button>
      </td>
    </tr>
  `;
  return html`
    <section class="sec">
      <h2>Endpoints</h2>
      <table>
        <thead>
          <tr>
            <th>Endpoint</th>
            <${CallStatsHeaders} />
            <th class="n"><span class="sr">Try</span></th>
          </tr>
        </thead>
        <tbody>${endpoints.map(renderEndpoint)}</tbody>
      </table>
    </section>
  `;
}

// Failed attempts are only highlighted if calls fail too, since retries may hide them from callers.
function Instances({ service, instances, alerts, isFailing }) {
  const isAbout = (node, href) =>
    href === `#/nodes/${node}` || href.endsWith(`?instance=${encodeURIComponent(node)}`);
  const levelOf = (node) =>
    alerts.find(({ links }) => links.some(({ href }) => isAbout(node, href)))?.level;
  const pageOf = (node, isRegistered) =>
    isRegistered ? `#/traces?service=${service}&node=${node}` : `#/nodes/${node}`;
  const renderName = (name, cluster, isRegistered) => {
    const node = cluster ? name.slice(`${cluster}@`.length) : name;
    return html`
      <a class="cover" href=${pageOf(node, isRegistered)}>
        ${cluster ? `cluster ${cluster}, via ${node}` : node}
      </a>
    `;
  };
  const renderInstance = ({
    node,
    cluster,
    is_registered,
    state,
    health,
    version,
    rate,
    in_flight,
    error_rate,
    p50_ms,
    p99_ms,
    handler_p99_ms,
  }) => html`
    <tr class="go">
      <td>
        <span class="row">
          <${StatusIcon}
            status=${(state === "alive" && (CHECK_ICONS[health] || levelOf(node))) || state}
          />
          ${renderName(node, cluster, is_registered)}
        </span>
      </td>
      <td>${version}</td>
      <td class="n">${formatRate(rate)}</td>
      <td class="n mid">${in_flight ?? "–"}</td>
      <td class="n mid">${formatMs(p50_ms)}</td>
      <td class="n ${p99_ms > SLOW_P99_MS ? "error" : ""}">${formatMs(p99_ms)}</td>
      <td class="n mid">${formatMs(handler_p99_ms)}</td>
      <td class="n ${isFailing ? errorLevel(error_rate) : ""}">${formatPercent(error_rate)}</td>
    </tr>
  `;
  return html`
    <section class="sec">
      <h2>Instances</h2>
      <table>
        <thead>
          <tr>
            <th>Node</th>
            <th>Version</th>
            <th class="n">Calls</th>
            <th class="n mid">In flight</th>
            <th class="n mid">Median</th>
            <th class="n" title="As measured by callers, including time in the instance's queue">
              p99
            </th>
            <th class="n mid" title="The time in the handler alone">Handler p99</th>
            <th class="n" title="Includes attempts whose call succeeded after a retry">
              Failed attempts
            </th>
          </tr>
        </thead>
        <tbody>${instances.map(renderInstance)}</tbody>
      </table>
    </section>
  `;
}

function ServiceDetail({ name }) {
  const reply = useApi(`/services/${encodeURIComponent(name)}?span=${useTimeRange()}`);
  const [endpoint, setEndpoint] = useState(null); // The endpoint in the call dialog.
  const tools = html`
    <a class="btn mid" href="#/logs?service=${name}">Logs</a>
    <a class="btn mid" href="#/traces?service=${name}">Traces</a>
    <${TimeRangeSelect} />
  `;
  const dialog = html`
    <${CallDialog} service=${name} endpoint=${endpoint} onClose=${() => setEndpoint(null)} />
  `;
  const renderRunning = (service) => html`
    <${Endpoints} endpoints=${service.endpoints} onTry=${setEndpoint} />
    <${Routes} routes=${service.routes} />
    <${Instances}
      service=${name}
      instances=${service.instances}
      alerts=${service.alerts}
      isFailing=${Boolean(errorLevel(service.error_rate))}
    />
    <div class="half">
      ${
        Object.keys(service.versions).length > 0 &&
        html`
          <${TrafficSplit} service=${service} />
        `
      }
    </div>
  `;
  const renderData = (service) => html`
    <div class="stack" style="gap:1.75rem">
      ${service.alerts.map(
        (alert) => html`
          <${ServiceAlert} ...${alert} />
        `,
      )}
      ${
        service.down_since &&
        html`
          <${Downtime} ...${service} />
        `
      }
      <${FailingChecks} checks=${service.checks} />
      <div class="half">
        <${Latency} service=${service} />
        <${Connections} service=${service} />
      </div>
      ${service.instances.length > 0 && renderRunning(service)}
    </div>
    ${endpoint && dialog}
  `;
  return html`
    <${Page}
      title=${name}
      parent=${["Services", "#/services"]}
      reply=${reply}
      missingNote="Their calls are not counted"
      tools=${tools}
    >
      ${renderData}
    <//>
  `;
}

export default function Services() {
  const [, name] = useRoute().parts;
  return name
    ? html`
        <${ServiceDetail} key=${name} name=${name} />
      `
    : html`
        <${ServiceList} />
      `;
}
