// Metrics: cluster-wide charts.
import { Chart } from "../charts.js";
import { useTimeRange } from "../context.js";
import { formatMs, formatPercent, formatRate } from "../format.js";
import { html } from "../html.js";
import { useApi } from "../live.js";
import { Page } from "../page.js";
import { EmptyState, TimeRangeSelect } from "../widgets.js";
import { ApplicationMetrics } from "./application-metrics.js";

const FORMATS = { ms: formatMs, ratio: formatPercent, "/s": formatRate };
const COLORS = ["var(--accent-3)", "var(--accent-2)", "var(--accent)"];

// The last series gets the strongest color.
const withColor = (series, i, all) => ({
  ...series,
  color: series.is_error ? "var(--error-mark)" : COLORS.at(i - all.length),
});

function Charts({ charts, from, to, annotations }) {
  if (!charts.length) {
    return html`
      <${EmptyState} title="No metrics yet">Metrics appear after the first call.<//>
    `;
  }
  const renderChart = ({ name, description, unit, series }) => html`
    <section class="sec" key=${name}>
      <div class="h">
        <h2 class="mono">${name}</h2>
        <span class="dim truncate">${description}</span>
      </div>
      <${Chart}
        label=${description}
        height=${170}
        from=${from}
        to=${to}
        annotations=${name.startsWith("calls") ? annotations : []}
        format=${FORMATS[unit]}
        series=${series.map(withColor)}
      />
    </section>
  `;
  return html`
    <div class="half">${charts.map(renderChart)}</div>
  `;
}

export default function Metrics() {
  const reply = useApi(`/metrics?span=${useTimeRange()}`);
  return html`
    <${Page}
      title="Metrics"
      reply=${reply}
      missingNote="Their samples are missing"
      tools=${html`
        <${TimeRangeSelect} />
      `}
    >
      ${(data) => html`
        <${Charts} ...${data} />
        <${ApplicationMetrics} />
      `}
    <//>
  `;
}
