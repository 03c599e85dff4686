// The application's own metrics: cluster-wide totals, which expand into instances and label sets.
import { useState } from "preact/hooks";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { LoadWarning } from "../widgets.js";

const precise = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });
const exact = new Intl.NumberFormat("en-US", { maximumFractionDigits: 2 });

const format = (n) => (n == null ? "–" : (Math.abs(n) < 1 ? precise : exact).format(n));

const Values = ({ value, mean, p50, p99 }) => html`
  <td class="n">${format(value)}</td>
  <td class="n mid">${format(mean)}</td>
  <td class="n mid">${format(p50)}</td>
  <td class="n mid">${format(p99)}</td>
`;

const Part = ({ name, note, total }) => html`
  <tr>
    <td class="mono soft" style="padding-left:2rem;overflow-wrap:anywhere">${name}</td>
    <td class="wide dim" colspan="2">${note}</td>
    <${Values} ...${total} />
  </tr>
`;

function Breakdown({ instances, series, series_count }) {
  const renderInstance = ({ instance, node, total }) => html`
    <${Part} key=${instance} name=${instance} note=${node || "exited"} total=${total} />
  `;
  const renderSeries = ({ labels, total }) => {
    const pairs = Object.entries(labels).map(([name, value]) => `${name}="${value}"`);
    const name = `{${pairs.join(", ")}}`;
    return html`
      <${Part} key=${name} name=${name} note="all instances" total=${total} />
    `;
  };
  const omitted = html`
    <tr>
      <td class="dim" style="padding-left:2rem" colspan="7">
        Showing the largest ${series.length} of ${series_count} label sets.
      </td>
    </tr>
  `;
  const hasLabels = series.some(({ labels }) => Object.keys(labels).length);
  return [
    instances.map(renderInstance),
    hasLabels && series.map(renderSeries),
    series_count > series.length && omitted,
  ];
}

function Metric({ metric }) {
  const [isOpen, setOpen] = useState(false);
  const breakdown = html`
    <${Breakdown} ...${metric} />
  `;
  return html`
    <tbody>
      <tr>
        <td>
          <button
            class="link mono"
            style="text-align:left;overflow-wrap:anywhere"
            aria-expanded=${isOpen}
            onClick=${() => setOpen(!isOpen)}
          >
            <span aria-hidden="true">${isOpen ? "▾ " : "▸ "}</span>
            ${metric.name}
          </button>
        </td>
        <td class="wide soft">${metric.kind}</td>
        <td class="wide dim">${metric.help}</td>
        <${Values} ...${metric.total} />
      </tr>
      ${isOpen && breakdown}
    </tbody>
  `;
}

export function ApplicationMetrics() {
  const { data, error } = useApi("/metrics/application");
  const renderMetric = (metric) => html`
    <${Metric} key=${metric.name + metric.kind} metric=${metric} />
  `;
  const table = () => html`
    <table>
      <thead>
        <tr>
          <th style="width:35%">Metric</th>
          <th class="wide">Type</th>
          <th class="wide">Description</th>
          <th class="n">Value or count</th>
          <th class="n mid">Mean</th>
          <th class="n mid">p50</th>
          <th class="n mid">p99</th>
        </tr>
      </thead>
      ${data.metrics.map(renderMetric)}
    </table>
  `;
  const notes = [
    data?.count === 0 && "Metrics recorded with microos.metrics or prometheus_client appear here.",
    data?.count > data?.metrics.length && `Showing ${data.metrics.length} of ${data.count}.`,
    data?.has_exited === false &&
      "The KV store is unavailable, so the counts of exited processes may be missing.",
    data?.missing.length > 0 && `No current values from ${data.missing.join(", ")}.`,
  ];
  return html`
    <section class="sec" id="application-metrics" style="margin-top:2rem">
      <div class="h">
        <h2>Application metrics</h2>
        <span class="dim truncate">Current totals of all processes</span>
      </div>
      <${LoadWarning} error=${error} />
      <p class="soft">${notes.filter(Boolean).join(" ")}</p>
      ${data?.count > 0 && table()}
    </section>
  `;
}
