// Shared by all views: data loading, page layout with node responses, number formats, icons and charts.
import { html, render, printable, useState, useEffect, useLayoutEffect, useRef, useMemo } from './view.js'
import * as api from './api.js'
export { html, render, useState, useEffect, useLayoutEffect, useRef, useMemo, api }

// --- Shared state

export function createStore(value) {
  const listeners = new Set()
  return {
    get: () => value,
    set(next) { value = next; listeners.forEach(listener => listener()) },
    use() {
      const [, refresh] = useState(0)
      useEffect(() => {
        const listener = () => refresh(n => n + 1)
        listeners.add(listener)
        return () => listeners.delete(listener)
      }, [])
      return value
    },
  }
}
// Whether the account may do what needs this scope. The token of the node only permits reading.
export const may = scope => (clusterInfo.get()?.user.scopes || []).some(own => own === 'admin' || own === scope)
export const timeRange = createStore(900) // seconds
export const clusterInfo = createStore(null)

const decode = text => { try { return decodeURIComponent(text) } catch { return text } } // users can type any address
// The address is #/VIEW/NAME?FILTERS. It changes with the event, so that a view never sees that of the next one.
let address
addEventListener('hashchange', () => { address = location.hash })
export const route = () => {
  const [path, query = ''] = (address ??= location.hash).replace(/^#\/?/, '').split('?')
  return { parts: path.split('/').filter(Boolean).map(decode), query: new URLSearchParams(query) }
}
export const navigate = to => { location.hash = to }

// --- Live data
// The node names the parts of the API whose answers have changed, and the views load these again.
const loaders = new Map() // function -> the first part of its path
const loadAll = parts => loaders.forEach((part, load) => (!parts || parts.includes(part)) && load())

// Follows the changes while the page is visible. A hidden page has no connection: browsers open only six to one address.
export function followChanges() {
  let close = null, lost = false
  const follow = () => {
    if (document.hidden) { close?.(); close = null; lost = true }
    else close ||= api.subscribe('/changes', parts => { loadAll(lost ? null : parts); lost = false }, () => { lost = true; loadAll() })
  }
  document.addEventListener('visibilitychange', follow)
  follow()
}

// Loads `path`, and again after changes. The previous data stays visible until new data arrives.
export function useApi(path) {
  const [state, setState] = useState({}), [attempt, setAttempt] = useState(0)
  useEffect(() => {
    if (!path) return
    let active = true, loading = false, outdated = false
    const load = () => {
      outdated = loading
      if (loading) return
      loading = true
      api.get(path)
        .then(
          response => active && setState({ path, data: response.data, meta: response.meta }),
          error => active && setState(old => ({ ...(old.path === path ? old : {}), path, error })))
        .finally(() => { loading = false; if (active && outdated) load() })
    }
    loaders.set(load, path.split(/[/?]/)[1])
    load()
    return () => { active = false; loaders.delete(load) }
  }, [path, attempt])
  return { ...state, retry: () => setAttempt(n => n + 1) }
}

// --- Number and time formats

const grouped = new Intl.NumberFormat('en')
// A value as JSON. In JSON, the escapes of invisible characters have the same meaning as the characters.
export const toText = (value, indent = 2) => printable(JSON.stringify(value, null, indent))
export const formatNumber = n => grouped.format(n)
export const formatRate = n => (n >= 10 || n === 0 ? grouped.format(Math.round(n)) : n < .05 ? '<0.1' : n.toFixed(1)) + '/s'
export const formatMs = n => n == null ? '–' : n >= 1000 ? +(n / 1000).toFixed(2) + ' s' : (n >= 10 ? Math.round(n) : +(n < 1 ? n.toPrecision(1) : n.toFixed(1))) + ' ms'
export const formatPercent = n => n === 0 ? '0%' : n < .0005 ? '<0.1%' : (n * 100).toFixed(n >= .1 ? 0 : 1) + '%'
export const formatBytes = n => n >= 2 ** 30 ? (n / 2 ** 30).toFixed(1) + ' GiB' : n >= 2 ** 20 ? (n / 2 ** 20).toFixed(n < 1e8 ? 1 : 0) + ' MiB' : n >= 1024 ? Math.round(n / 1024) + ' KiB' : n + ' B'
export const formatTime = (time, withMs) => new Date(time).toLocaleTimeString('en-GB') + (withMs ? '.' + String(time % 1000).padStart(3, '0') : '')
export const formatSeconds = s => s < 90 ? Math.round(s) + ' s' : s < 5400 ? Math.round(s / 60) + ' min' : s < 129600 ? Math.round(s / 3600) + ' h' : Math.round(s / 86400) + ' days'
export const formatAge = time => { const s = (Date.now() - time) / 1000; return s < 3 ? 'now' : formatSeconds(s) + ' ago' }
// The severity of an error rate, also used as a CSS class.
export const errorLevel = errorRate => errorRate >= .01 ? 'error' : errorRate >= .002 ? 'warn' : ''

// --- Status icons. Shape and colour both carry the status.

export const StatusIcon = ({ status }) => {
  const triangle = html`<path d="M6 1.8L11 10.4H1z" fill="none" stroke="var(--warn-mark)" stroke-width="1.8" stroke-linejoin="round" />`
  const [label, shape] = {
    alive: ['alive', html`<circle cx="6" cy="6" r="3" fill="var(--accent-2)" />`],
    ok: ['healthy', html`<path d="M2.5 6.5l2.5 2.5 4.5-5.5" fill="none" stroke="var(--accent)" stroke-width="2" />`],
    suspect: ['suspect', triangle],
    warn: ['warning', triangle],
    dead: ['dead', html`<path d="M2.5 2.5l7 7m0-7l-7 7" stroke="var(--error-mark)" stroke-width="2.2" />`],
    error: ['error', html`<path d="M6 0l6 6-6 6-6-6z" fill="var(--error-mark)" />`],
    left: ['left', html`<path d="M2 6h8" stroke="var(--ink-3)" stroke-width="2" />`],
  }[status] || ['', '']
  return html`<svg class="icon" viewBox="0 0 12 12" role="img" aria-label=${label}>${shape}</svg>`
}

// --- Page layout

// One line under each title: the nodes that contributed to the response, and the effect of missing nodes.
function NodeResponses({ meta, missingNote, error, retry }) {
  if (error && !meta) return html`<div class="responses partial" role="status"><b>${error.kind === 'rejected' ? 'The request was rejected' : 'This node is unavailable'}</b><span class="truncate mid">${error.message}</span><button class="link" onClick=${retry}>Retry</button></div>`
  if (!meta) return html`<div class="responses" role="status"><span class="ticks">${(clusterInfo.get()?.nodes || [1, 2, 3]).map(() => html`<i class="loading" />`)}</span>Waiting for node responses…</div>`
  // Replicated data is read from the local replica. No other node is involved.
  if (meta.replica && !error) {
    const { index, lag } = meta.replica
    return html`<div class="responses" role="status"><span class="ticks" aria-hidden="true"><i /></span><b>Read from the local replica on ${meta.coordinator}</b><span class="truncate mid">Raft index ${formatNumber(index)}, ${lag ? formatNumber(lag) + ' entries behind the leader' : 'up to date'}</span></div>`
  }
  const { nodes, responded, missing } = meta, partial = missing.length > 0
  // One tick per node. Above 24 nodes, the ticks show the proportion.
  const ticks = Math.min(nodes, 24), filled = nodes <= 24 ? responded : Math.floor(24 * responded / nodes)
  const names = missing.slice(0, 4).map(m => `${m.node} (${m.reason})`).join(', ') + (missing.length > 4 ? ` and ${missing.length - 4} more` : '')
  return html`<div class=${'responses ' + (partial || error ? 'partial' : '')} role="status">
    <span class=${'ticks ' + (ticks > 12 ? 'many' : '')} aria-hidden="true">${Array.from({ length: ticks }, (_, i) => html`<i class=${error ? 'stale' : i < filled ? '' : 'missing'} />`)}</span>
    ${error ? html`<b>Connection lost</b><span class="truncate">Showing data from ${formatAge(meta.time)}.</span>`
      : partial ? html`<b>${missing.length} of ${nodes} nodes did not respond</b><span class="truncate mid">${names}. ${missingNote || 'Their data is missing'}.</span>`
      : html`<b>${nodes === 1 ? 'The only node responded' : `All ${nodes} nodes responded`}</b><span class="truncate mid">in ${meta.duration_ms} ms via ${meta.coordinator}</span>`}
    ${(partial || error) && html`<button class="link" onClick=${retry}>Retry</button>`}
  </div>`
}

const Skeleton = () => html`<div class="skeleton" aria-label="Loading"><i /><i /><i class="tall" /><i /><i /><i /><i /><i /><i /></div>`

export const EmptyState = ({ title, children, more }) => html`<div class="empty"><h2>${title}</h2><p>${children}</p>${more}</div>`

// The layout of every view. `children` is a function that renders the loaded data.
// parent: [label, href] for a breadcrumb. missingNote: the effect of missing nodes. flush: no padding.
export function Page({ title, parent, tools, reply = {}, missingNote, flush, children }) {
  const { data, meta, error, retry } = reply
  useEffect(() => { document.title = `${title} · microos` }, [title])
  return html`
    <header class="head">
      <div class="head-row"><h1>${parent && html`<a href=${parent[1]}>${parent[0]}</a><span class="dim" aria-hidden="true">/</span>`}<span class="truncate">${title}</span></h1><div class="tools">${tools}</div></div>
      <${NodeResponses} ...${{ meta, missingNote, error, retry }} />
    </header>
    <div class=${'body ' + (flush && data ? 'flush' : '')}>
      ${data ? children(data)
        : error?.status === 404 ? html`<${EmptyState} title="Not found" more=${html`<button class="btn primary" onClick=${retry}>Retry</button>`}>${error.message}<//>`
        : error?.kind === 'rejected' ? html`<${EmptyState} title="You may not see this">${error.message}<//>`
        : error ? html`<${EmptyState} title="This node is unavailable" more=${html`<button class="btn primary" onClick=${retry}>Retry</button>`}>Every node serves this console. Open it on another node, or check the process at this address. The rest of the cluster may still be running.<//>`
        : html`<${Skeleton} />`}
    </div>`
}

// The list on the left of a view. after: returns what stands behind the name of an item.
export const PickList = ({ label, view, items, selected, after, children }) => html`<aside class="pick" aria-label=${label}>${children}
  <ul>${items.map(item => html`<li><a href=${`#/${view}/${encodeURIComponent(item.name)}`} aria-current=${item.name === selected ? 'true' : undefined}><span class="truncate">${item.name}</span>${after?.(item)}</a></li>`)}</ul></aside>`

export function TimeRangeSelect() {
  const seconds = timeRange.use()
  const options = [[300, 'Last 5 min'], [900, 'Last 15 min'], [3600, 'Last hour'], [21600, 'Last 6 h'], [86400, 'Last 24 h']]
  return html`<label><span class="sr">Time range</span><select value=${seconds} onChange=${e => timeRange.set(+e.target.value)}>
    ${options.map(([value, label]) => html`<option value=${value} selected=${value === seconds}>${label}</option>`)}
  </select></label>`
}

export const SegmentedControl = ({ label, options, value, onChange }) => html`<div class="seg" role="group" aria-label=${label}>
  ${options.map(([option, text]) => html`<button type="button" aria-pressed=${option === value} onClick=${() => onChange(option)}>${text}</button>`)}</div>`

// value: 0 to 1
export const Meter = ({ value, level = '', label }) => html`<span class="meter" role="img" aria-label=${label || Math.round(value * 100) + '%'}><i class=${level} style=${`width:${Math.min(100, value * 100)}%`} /></span>`

// --- Charts

// min: the lowest upper end of the scale, so that small values stay small
export function Sparkline({ values, level = '', width = 88, height = 20, min = 0 }) {
  const max = Math.max(min, ...values, 1e-9)
  const line = values.map((v, i) => `${(i / (values.length - 1) * width).toFixed(1)},${(height - 1 - v / max * (height - 3)).toFixed(1)}`).join('L')
  return html`<svg class="spark" width=${width} height=${height} viewBox=${`0 0 ${width} ${height}`} preserveAspectRatio="none" aria-hidden="true">
    <path class=${'area ' + level} d=${`M0,${height}L${line}L${width},${height}Z`} /><path class=${level} d=${'M' + line} /></svg>`
}

// The width of the element with the returned ref.
export function useWidth(initial = 600) {
  const ref = useRef(), [width, setWidth] = useState(0)
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.round(entry.contentRect.width)))
    setWidth(Math.round(ref.current.getBoundingClientRect().width))
    observer.observe(ref.current)
    return () => observer.disconnect()
  }, [])
  return [ref, width || initial]
}

const roundUp = max => { const power = 10 ** Math.floor(Math.log10(max || 1)); return [1, 2, 2.5, 5, 10].map(n => n * power).find(n => n >= max) }

// series: [{ name, color, points: numbers, evenly spaced between `from` and `to` }]; annotations: [{ time, label }]
export function Chart({ series, from, to, format = String, height = 150, annotations = [], label }) {
  const [ref, width] = useWidth(), [cursor, setCursor] = useState(null)
  const left = 46, right = 4, bottom = 18, top = 20, last = series[0].points.length - 1
  const max = roundUp(Math.max(...series.flatMap(s => s.points)) * 1.02)
  const x = i => left + i / last * (width - left - right), y = value => top + (1 - value / max) * (height - bottom - top)
  const timeAt = i => from + i / last * (to - from), clamp = i => Math.max(0, Math.min(last, i))
  const onPointerMove = e => {
    const box = ref.current.getBoundingClientRect()
    setCursor(clamp(Math.round((e.clientX - box.left - left) / (width - left - right) * last)))
  }
  const onKeyDown = e => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[e.key]
    if (step) { e.preventDefault(); setCursor(i => clamp((i ?? last) + step)) }
  }
  // Newest first. A label that would overlap the next one is left out.
  const marks = annotations.filter(a => a.time > from && a.time < to).map(a => ({ at: left + (a.time - from) / (to - from) * (width - left - right), label: a.label.slice(0, 20) }))
  const formatTick = v => !v ? '0' : format === formatPercent ? +(v * 100).toPrecision(2) + '%' : format(v)
  const shown = cursor ?? last, timeTicks = width > 420 ? 4 : 2
  return html`<figure class="chart" ref=${ref}>
    <div class="legend" aria-live="off">${series.map(s => html`<span><i style=${`background:${s.color}`} />${s.name} <b>${format(s.points[shown])}</b></span>`)}${cursor != null && html`<span class="dim">at ${formatTime(timeAt(cursor))}</span>`}</div>
    <svg height=${height} viewBox=${`0 0 ${width} ${height}`} tabindex="0" role="img" aria-label=${`${label || 'Chart'}. Latest values: ${series.map(s => s.name + ' ' + format(s.points.at(-1))).join(', ')}. Arrow keys move the cursor.`} onPointerMove=${onPointerMove} onPointerLeave=${() => setCursor(null)} onKeyDown=${onKeyDown} onBlur=${() => setCursor(null)}>
      ${[0, .5, 1].map(f => html`<line class="g" x1=${left} x2=${width - right} y1=${y(max * f)} y2=${y(max * f)} /><text x=${left - 6} y=${y(max * f) + 4} text-anchor="end">${formatTick(max * f)}</text>`)}
      ${Array.from({ length: timeTicks }, (_, i) => { const point = i / (timeTicks - 1) * last; return html`<text x=${x(point)} y=${height - 3} text-anchor=${i === 0 ? 'start' : i === timeTicks - 1 ? 'end' : 'middle'}>${formatTime(timeAt(point)).slice(0, 5)}</text>` })}
      ${marks.map(({ at, label }, i) => html`<line class="mark" x1=${at} x2=${at} y1=${top - 16} y2=${y(0)} />${!(marks[i - 1]?.at - at < 130) && at > left + 130 && html`<text class="marklab" x=${at - 5} y=${top - 8} text-anchor="end">${label}</text>`}`)}
      ${series.map(s => html`<path class="l" stroke=${s.color} d=${'M' + s.points.map((v, i) => x(i).toFixed(1) + ',' + y(v).toFixed(1)).join('L')} />`)}
      ${cursor != null && html`<line class="cur" x1=${x(cursor)} x2=${x(cursor)} y1=${top} y2=${y(0)} />${series.map(s => html`<circle cx=${x(cursor)} cy=${y(s.points[cursor])} r="3" fill=${s.color} />`)}`}
    </svg></figure>`
}

// --- Dialogs and errors

// kind: '' (centred), 'palette' or 'drawer'
export function Dialog({ kind = '', label, onClose, children }) {
  const ref = useRef()
  useEffect(() => { const dialog = ref.current; dialog.showModal(); return () => dialog.open && dialog.close() }, [])
  return html`<dialog ref=${ref} class=${kind} aria-label=${label} onClose=${onClose} onClick=${e => e.target === ref.current && ref.current.close()}>${children}</dialog>`
}

// Asks for the name of the thing that an action changes.
export const ConfirmName = ({ name, text, onInput, children }) => html`<label class="f"><span>${children} Type <b class="mono">${name}</b> to confirm.</span><input class="mono" autocomplete="off" spellcheck="false" value=${text} onInput=${e => onInput(e.target.value)} /></label>`

// microos has four kinds of errors. The kind determines the next step.
const GUIDANCE = {
  unavailable: ['warn', 'The request was not executed.', 'Retry it now or later.'],
  uncertain: ['warn', 'The request may have been executed.', 'Check the result before you retry.'],
  rejected: ['error', 'The request was rejected.', 'Correct it and send it again.'],
  remote: ['error', 'The handler raised an exception.', 'The traceback is in the logs of its node.'],
}
export const ErrorMessage = ({ error }) => {
  const [level, summary, nextStep] = GUIDANCE[error.kind]
  return html`<div class=${'note ' + level} role="alert"><b>${summary}</b> ${nextStep}<div class="mono soft" style="margin-top:.25rem">${error.type}: ${error.message}</div></div>`
}
