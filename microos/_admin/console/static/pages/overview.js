// Overview: cluster health, active alerts, the service map and recent events.
import { useState } from "preact/hooks";
import { Sparkline } from "../charts.js";
import { useCluster, useTimeRange } from "../context.js";
import {
  errorLevel,
  formatAge,
  formatMs,
  formatNumber,
  formatPercent,
  formatRate,
  formatTime,
} from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { AlertText, EmptyState, StatusIcon, TimeRangeSelect } from "../widgets.js";
import { ServiceMap } from "./service-map.js";

function NoServices() {
  const example = `import microos, trio

stock = microos.Service("stock", version="1.0")

@stock.rpc
async def available(item: str) -> int:
    return 41

async def main():
    async with microos.open(stock, seeds=["${useCluster()?.address ?? ""}"]) as node:
        await trio.sleep_forever()

trio.run(main)`;
  return html`
    <${EmptyState} title="No services yet" example=${example}>
      A service appears here after its process has joined the cluster. Example:
    <//>
  `;
}

// The title of the first alert is hidden, because the headline already shows it.
function Alert({ alert: { level, title, text, advice, since, links, history }, isFirst }) {
  const sparkline = html`
    <${Sparkline}
      values=${history}
      level=${level === "error" ? "error" : ""}
      width=${120}
      height=${38}
    />
  `;
  return html`
    <article class="alert">
      <${StatusIcon} status=${level} />
      <div>
        <h2 class=${isFirst ? "sr" : null}>${title}</h2>
        <p>
          <${AlertText} text=${text} advice=${advice} />
          ${" "}
          <span class="dim nowrap">Since ${formatTime(since)}, ${formatAge(since)}.</span>
        </p>
        <div class="do">
          ${links.map(
            ({ href, label }) => html`
              <a class="link" href=${href}>${label}</a>
            `,
          )}
        </div>
      </div>
      ${history.length > 0 && sparkline}
    </article>
  `;
}

function Health({ health, alerts, service_count, metrics }) {
  const hadErrors = Boolean(errorLevel(metrics.error_rate));
  const headline =
    health === "ok" ? `All services are healthy${hadErrors ? " now" : ""}` : alerts[0].title;
  const failures = html`
    Some calls failed earlier:${" "}
    <a class="link" href="#/traces?errors=1">failed traces</a>
  `;
  const summary = html`
    <p class="soft">
      ${service_count === 1 ? "1 service is" : `${service_count} services are`} available.
      ${hadErrors && failures}
    </p>
  `;
  const renderAlert = (alert, i) => html`
    <${Alert} key=${`${alert.id} ${i}`} alert=${alert} isFirst=${i === 0} />
  `;
  return html`
    <section class="sec" aria-label="Health">
      <p class="headline">${headline}.</p>
      ${health === "ok" && summary} ${alerts.map(renderAlert)}
    </section>
  `;
}

function Metric({ label, value, history, level, min }) {
  const sparkline = html`
    <${Sparkline} values=${history} level=${level} min=${min} />
  `;
  return html`
    <div class="metric">
      <span class="soft">${label}</span>
      ${
        history
          ? sparkline
          : html`
              <span />
            `
      }
      <b class=${level}>${value}</b>
    </div>
  `;
}

function KeyMetrics({ metrics, store: { slots, fully_replicated }, raft }) {
  const isReplicated = fully_replicated === slots;
  const replicated = `${formatNumber(fully_replicated)} of ${formatNumber(slots)}`;
  return html`
    <section class="sec" aria-label="Key metrics">
      <${Metric} label="Calls" value=${formatRate(metrics.rate)} history=${metrics.rate_history} />
      <${Metric}
        label="Error rate"
        value=${formatPercent(metrics.error_rate)}
        history=${metrics.error_rate_history}
        level=${errorLevel(metrics.error_rate) && "error"}
        min=${0.004}
      />
      <${Metric}
        label="Shed"
        value=${formatPercent(metrics.shed_rate)}
        history=${metrics.shed_rate_history}
        level=${errorLevel(metrics.shed_rate) && "error"}
        min=${0.004}
      />
      <${Metric}
        label="p99 latency"
        value=${formatMs(metrics.p99_ms)}
        history=${metrics.p99_history}
      />
      <${Metric}
        label="Replicated slots"
        value=${isReplicated ? "all" : replicated}
        level=${isReplicated ? "" : "warn"}
      />
      <${Metric}
        label="Raft leader ${raft.leader || "missing"}"
        value="${raft.voters_up}/${raft.voters} voters"
      />
    </section>
  `;
}

function MapSection({ map }) {
  const [showAll, setShowAll] = useState(false);
  const count =
    map && map.services.length + (map.topics?.length ?? 0) + (map.peerings?.length ?? 0);
  const subset = map?.services.every(({ health }) => health === "ok")
    ? "Busiest services "
    : "Services with alerts ";
  const toggle = html`
    <span class="right soft">
      <span class="mid">${!showAll && subset}</span>
      <button class="link" onClick=${() => setShowAll(!showAll)}>
        ${showAll ? "Show fewer" : `Show all ${count}`}
      </button>
    </span>
  `;
  const placeholder = html`
    <div style="height:336px" />
  `;
  return html`
    <section class="sec">
      <div class="h">
        <h2>Service map</h2>
        ${count > 10 && toggle}
      </div>
      ${
        map
          ? html`
              <${ServiceMap} data=${map} showAll=${showAll} />
            `
          : placeholder
      }
    </section>
  `;
}

function RecentEvents({ events }) {
  const renderEvent = ({ id, time, level, href, message }) => html`
    <li class="go" key=${id}>
      <time datetime=${new Date(time).toISOString()}>${formatTime(time).slice(0, 5)}</time>
      <p>
        ${
          level !== "info" &&
          html`
            <${StatusIcon} status=${level} />
          `
        }${" "}
        <a class="cover" style="font-weight:400" href=${href}>${message}</a>
      </p>
    </li>
  `;
  return html`
    <section class="sec">
      <h2>Recent events</h2>
      <ul class="feed">
        ${
          events.length
            ? events.map(renderEvent)
            : html`
                <li class="dim">none</li>
              `
        }
      </ul>
    </section>
  `;
}

export default function Overview() {
  const seconds = useTimeRange();
  const reply = useApi(`/overview?span=${seconds}`);
  const map = useApi(`/service-map?span=${seconds}`);
  const renderData = (data) => {
    if (data.health === "empty")
      return html`
        <${NoServices} />
      `;
    return html`
      <div class="two state">
        <${Health} ...${data} />
        <${KeyMetrics} ...${data} />
      </div>
      <div class="rule" />
      <div class="two">
        <${data.service_count ? MapSection : NoServices} map=${map.data} />
        <${RecentEvents} events=${data.events} />
      </div>
    `;
  };
  return html`
    <${Page}
      title="Overview"
      reply=${reply}
      missingNote="Their calls are not counted"
      tools=${html`
        <${TimeRangeSelect} />
      `}
    >
      ${renderData}
    <//>
  `;
}
