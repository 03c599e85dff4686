// Metrics: charts over the whole cluster.
import { html, useApi, Page, EmptyState, Chart, TimeRangeSelect, timeRange, formatMs, formatPercent, formatRate } from './ui.js'

const FORMATS = { ms: formatMs, ratio: formatPercent, '/s': formatRate }, COLORS = ['var(--accent-3)', 'var(--accent-2)', 'var(--accent)']

export default function Metrics() {
  const reply = useApi('/metrics?span=' + timeRange.use())
  return html`<${Page} title="Metrics" reply=${reply} missingNote="Their samples are missing" tools=${html`<${TimeRangeSelect} />`}>${({ charts, from, to, annotations }) => !charts.length ? html`<${EmptyState} title="No metrics yet">Metrics appear after the first call.<//>` : html`<div class="half">${charts.map(c => html`<section class="sec" key=${c.name}><div class="h"><h2 class="mono">${c.name}</h2><span class="dim truncate">${c.description}</span></div>
    <${Chart} label=${c.description} height=${170} from=${from} to=${to} annotations=${c.name.startsWith('calls') ? annotations : []} format=${FORMATS[c.unit]} series=${c.series.map((s, i) => ({ ...s, color: s.is_error ? 'var(--error-mark)' : COLORS[i + 3 - c.series.length] }))} /></section>`)}</div>`}<//>`
}
