// Traces: the search, and the waterfall of one trace with its critical path and logs.
import { html, useState, useApi, useWidth, Page, EmptyState, StatusIcon, TimeRangeSelect, timeRange, route, navigate, formatMs, formatTime, formatAge, toText } from './ui.js'

// A scatter plot of start time and duration. The duration scale is logarithmic.
function TracePlot({ traces }) {
  const [ref, width] = useWidth(900), height = 132, left = 52, plotWidth = width - left - 16
  const from = traces.at(-1).time, range = Math.max(1000, traces[0].time - from) // the newest trace comes first
  const x = time => left + 6 + (time - from) / range * plotWidth, y = ms => height - 22 - Math.log10(Math.max(1, ms)) / 3.5 * (height - 34)
  return html`<div ref=${ref}><svg class="dots" height=${height} viewBox=${`0 0 ${width} ${height}`} role="group" aria-label="Traces by time and duration">
    ${[1, 10, 100, 1000].map(ms => html`<line x1=${left} x2=${width} y1=${y(ms)} y2=${y(ms)} /><text x=${left - 6} y=${y(ms) + 4} text-anchor="end">${ms === 1000 ? '1 s' : ms + ' ms'}</text>`)}
    ${(width > 500 ? [0, .25, .5, .75, 1] : [0, 1]).map(f => html`<text x=${left + 6 + f * plotWidth} y=${height - 4} text-anchor=${f === 0 ? 'start' : f === 1 ? 'end' : 'middle'}>${formatTime(from + f * range).slice(0, range < 6e5 ? 8 : 5)}</text>`)}
    ${traces.map(t => html`<a key=${t.id} tabindex="-1" href=${'#/traces/' + t.id} class=${t.error ? 'error' : ''}><title>${t.service}.${t.endpoint} ${formatMs(t.duration_ms)}</title><circle cx=${x(t.time)} cy=${y(t.duration_ms)} r=${t.error ? 4 : 3} /></a>`)}</svg></div>`
}

function TraceSearch() {
  const seconds = timeRange.use(), { query } = route(), services = useApi('/services'), reply = useApi(`/traces?span=${seconds}&${query}`)
  const setFilter = (name, value) => {
    const next = new URLSearchParams(query)
    if (value) next.set(name, value)
    else next.delete(name)
    navigate('#/traces' + (next.size ? '?' + next : ''))
  }
  return html`<${Page} title="Traces" reply=${reply} flush=${true} missingNote="Their spans are missing" tools=${html`<button class="btn" onClick=${reply.retry}>Refresh</button><${TimeRangeSelect} />`}>${traces => html`
    <div class="bar"><input data-find class="grow" style="max-width:24rem" type="search" aria-label="Search traces" placeholder="Trace ID, endpoint or attribute" value=${query.get('text') || ''} onChange=${e => setFilter('text', e.target.value)} />
      <select aria-label="Service" onChange=${e => setFilter('service', e.target.value)}><option value="">All services</option>${(services.data || []).map(s => html`<option selected=${query.get('service') === s.name}>${s.name}</option>`)}</select>
      <select aria-label="Duration" onChange=${e => setFilter('min_ms', e.target.value)}>${[['', 'Any duration'], ['50', 'Over 50 ms'], ['200', 'Over 200 ms'], ['800', 'Over 800 ms']].map(([value, label]) => html`<option value=${value} selected=${(query.get('min_ms') || '') === value}>${label}</option>`)}</select>
      <label class="row"><input type="checkbox" checked=${!!query.get('errors')} onChange=${e => setFilter('errors', e.target.checked && '1')} />Failed only</label></div>
    ${!traces.length ? !query.size ? html`<${EmptyState} title="No traces yet">Every call creates a trace. All failed traces and a sample of the successful ones are stored.<//>` : html`<${EmptyState} title="No matching traces" more=${html`<a class="btn" href="#/traces">Clear filters</a>`}>Extend the time range or remove a filter.<//>` : html`<div style="padding:1rem var(--pad) 3rem">
    <${TracePlot} traces=${traces} />
    <table style="margin-top:.75rem"><thead><tr><th>Started</th><th>Endpoint</th><th class="mid">Other services</th><th class="mid">Status</th><th class="n mid">Spans</th><th class="n">Duration</th></tr></thead><tbody>
    ${traces.slice(0, 60).map(t => html`<tr class="go" key=${t.id}><td class="dim nowrap">${formatTime(t.time)}</td><td><a class="cover" href=${'#/traces/' + t.id}>${t.service}.${t.endpoint}</a></td><td class="mid soft">${t.services.slice(1).join(', ')}</td><td class="mid">${t.error ? html`<span class="error row"><${StatusIcon} status="error" /><span class="truncate" style="max-width:min(40rem,35vw)">${t.error}</span></span>` : html`<span class="dim">ok</span>`}</td><td class="n mid">${t.span_count || '–'}</td><td class=${'n ' + (t.error ? 'error' : '')}>${formatMs(t.duration_ms)}</td></tr>`)}</tbody></table></div>`}`}<//>`
}

// Returns the IDs of the spans that determined the total duration. From the end of each span, the path follows
// the child that ended last, then the last child that ended before that one started.
function criticalPath(spans) {
  const path = new Set(), endOf = span => span.start_ms + span.duration_ms
  const follow = span => {
    path.add(span.id)
    let end = endOf(span)
    for (const child of spans.filter(s => s.parent_id === span.id).sort((a, b) => endOf(b) - endOf(a))) if (endOf(child) <= end + .5) { follow(child); end = child.start_ms }
  }
  follow(spans[0])
  return path
}
function SpanRow({ span, total, isCritical, isSelected, onSelect }) {
  const left = span.start_ms / total * 100, width = Math.min(100 - left, span.duration_ms / total * 100)
  // The label stands to the right of the bar. Near the right edge it stands to the left, or inside a long bar.
  const labelStyle = left + width <= 76 ? `left:${left + width}%` : left > 14 ? `right:${100 - left}%`
    : `right:${100 - left - width}%;font-weight:600;color:var(--${span.error || isCritical ? 'bg' : 'ink'})`
  return html`<button class="sp" aria-pressed=${isSelected} onClick=${onSelect}><span class="nm">${Array.from({ length: span.depth }, () => html`<i />`)}<span class="truncate grow"><b>${span.service}</b> <span class="soft">${span.endpoint}</span> <span class="dim">${span.kind}</span></span>${span.error && html`<${StatusIcon} status="error" />`}</span>
    <span class="tr"><span class=${`ba ${span.error ? 'error' : isCritical ? 'crit' : ''}`} style=${`left:${left}%;width:${width}%`} /><span class="du" style=${labelStyle}>${formatMs(span.duration_ms)}</span></span></button>`
}

function TraceDetail({ id }) {
  const reply = useApi('/traces/' + id), [selectedId, setSelectedId] = useState(null), { data } = reply
  return html`<${Page} title=${data ? `${data.service}.${data.endpoint}` : id} parent=${['Traces', '#/traces']} reply=${reply} missingNote="Their spans are missing" tools=${html`<span class="mono dim mid">${id}</span><button class="btn mid" onClick=${() => navigator.clipboard?.writeText(location.href)}>Copy link</button>`}>${trace => {
    const { spans } = trace, path = criticalPath(spans)
    const cause = spans.filter(s => s.error).sort((a, b) => b.depth - a.depth)[0] // the deepest failed span
    const slowest = spans.filter(s => path.has(s.id) && !spans.some(child => child.parent_id === s.id)).sort((a, b) => b.duration_ms - a.duration_ms)[0]
    const selected = spans.find(s => s.id === (selectedId ?? cause?.id)) || spans[0]
    return html`
    <p class="headline" style="font-size:1.25rem">${cause ? html`Failed after ${formatMs(trace.duration_ms)}: ${cause.service}.${cause.endpoint} failed on ${cause.node}` : `Completed in ${formatMs(trace.duration_ms)}, most of it in ${slowest?.service}`}</p>
    <p class="soft" style="margin-bottom:1rem">${formatTime(trace.time, true)}, ${formatAge(trace.time)}. ${trace.spans.length} spans. ${trace.error && html`Error: <b>${trace.error}</b>`}</p>
    <div class="waterfall"><div class="ax"><span>Span</span><div>${[0, .25, .5, .75].map(f => html`<span>${f ? formatMs(trace.duration_ms * f) : '0'}</span>`)}</div></div>
      ${spans.map(s => html`<${SpanRow} key=${s.id} span=${s} total=${trace.duration_ms} isCritical=${path.has(s.id)} isSelected=${s.id === selected.id} onSelect=${() => setSelectedId(s.id)} />`)}</div>
    <p class="dim" style="margin:.5rem 0 1.5rem">The critical path is in full colour.</p>
    <div class="half"><section class="sec"><h2>${selected.service} ${selected.endpoint}</h2><dl class="kv"><dt>Node</dt><dd><a class="link" href=${'#/nodes/' + selected.node}>${selected.node}</a></dd><dt>Start offset</dt><dd>${formatMs(selected.start_ms)}</dd><dt>Duration</dt><dd>${formatMs(selected.duration_ms)}</dd>${selected.error && html`<dt>Error</dt><dd class="error">${selected.error}</dd>`}${Object.entries(selected.attributes || {}).map(([name, value]) => html`<dt>${name}</dt><dd class="mono">${typeof value === 'string' ? value : toText(value, 0)}</dd>`)}</dl></section>
      <section class="sec"><div class="h"><h2>Logs</h2><a class="link right" href=${'#/logs?trace=' + trace.id}>All logs</a></div><ul class="mono" style="display:grid;gap:.25rem">${trace.logs.map(l => html`<li class=${l.level === 'error' ? 'error' : l.level === 'warn' ? 'warn' : 'soft'}><span class="dim">+${Math.max(0, l.time - trace.time)} ms ${l.service}</span> ${l.message}</li>`)}${!trace.logs.length && html`<li class="dim">none</li>`}</ul></section></div>` }}<//>`
}
export default () => { const id = route().parts[1]; return id ? html`<${TraceDetail} key=${id} id=${id} />` : html`<${TraceSearch} />` }
