// Services: the list, and for one service its latency, endpoints, instances, traffic split and a form to call an endpoint.
import { html, useState, useApi, api, may, clusterInfo, Page, EmptyState, StatusIcon, Sparkline, Chart, TimeRangeSelect, timeRange, route, Dialog, ConfirmName, ErrorMessage, formatRate, formatMs, formatPercent, errorLevel, toText } from './ui.js'

const Versions = ({ versions }) => html`<span class="row" style="gap:.25rem">${Object.entries(versions).map(([version, share]) => html`<span class="tag">${version || 'none'}${share < 1 && html` <span class="dim" style="margin-left:.25rem">${Math.round(share * 100)}%</span>`}</span>`)}</span>`
const RateCell = ({ item }) => html`<td class="n"><span class="row" style="justify-content:flex-end"><span class="mid"><${Sparkline} values=${item.rate_history} width=${64} /></span><span class="w">${formatRate(item.rate)}</span></span></td>`
const LatencyCells = ({ item }) => html`<td class="n mid">${formatMs(item.p50_ms || null)}</td><td class=${'n mid ' + (item.p99_ms > 500 ? 'error' : '')}>${formatMs(item.p99_ms || null)}</td>`
const ErrorRateCell = ({ item }) => html`<td class="n"><span class="row" style="justify-content:flex-end"><${Sparkline} values=${item.error_rate_history} level=${item.error_rate >= .002 ? 'error' : ''} min=${.01} width=${48} /><span class=${errorLevel(item.error_rate)} style="min-width:3rem">${formatPercent(item.error_rate)}</span></span></td>`

function ServiceList() {
  const reply = useApi('/services?span=' + timeRange.use()), [filter, setFilter] = useState('')
  return html`<${Page} title="Services" reply=${reply} missingNote="Rates exclude them" tools=${html`<input data-find class="mid" type="search" aria-label="Filter services" placeholder="Filter" value=${filter} onInput=${e => setFilter(e.target.value)} /><${TimeRangeSelect} />`}>${services => !services.length ? html`<${EmptyState} title="No services yet">Start a node that provides a service. The service then appears here.<//>` : html`
    <table><thead><tr><th>Service</th><th class="wide">Versions</th><th class="mid">Instances</th><th class="n">Calls</th><th class="n mid">Median</th><th class="n mid">p99</th><th class="n">Error rate</th></tr></thead><tbody>
    ${services.filter(s => s.name.includes(filter)).sort((a, b) => b.error_rate - a.error_rate).map(s => html`<tr class="go" key=${s.name}><td><span class="row"><${StatusIcon} status=${s.health === 'ok' ? 'alive' : s.health} /><span class="truncate"><a class="cover" href=${'#/services/' + encodeURIComponent(s.name)}>${s.name}</a></span></span></td>
      <td class="wide"><${Versions} versions=${s.versions} /></td><td class="mid">${s.instances_up === s.instances ? s.instances : html`<span class="warn">${s.instances_up} of ${s.instances}</span>`}</td>
      <${RateCell} item=${s} /><${LatencyCells} item=${s} /><${ErrorRateCell} item=${s} /></tr>`)}
    </tbody></table>`}<//>`
}

// --- Call form, generated from the JSON Schema of the endpoint's parameters

// Follows references, and takes the first type of an optional value.
function resolve(schema, definitions) {
  const found = schema.$ref ? definitions[schema.$ref.split('/').pop()] : schema.anyOf ? schema.anyOf.find(option => option.type !== 'null') : null
  return found ? { ...schema, $ref: undefined, anyOf: undefined, ...resolve(found, definitions), ...('default' in schema && { default: schema.default }) } : schema
}
const defaultsOf = (schema, definitions) => Object.fromEntries(Object.entries(schema.properties).map(([name, raw]) => {
  const property = resolve(raw, definitions)
  return [name, property.default !== undefined ? property.default : property.properties ? defaultsOf(property, definitions) : property.enum?.[0] ?? { boolean: false, array: [], object: {} }[property.type] ?? '']
}))

// Texts are taken as they are. All other values are JSON, and invalid ones stay text: the service rejects them with a message.
function parseInput(type, text) {
  if (type === 'string') return text
  try { return JSON.parse(text) } catch { return text }
}

function Input({ type, value, ...props }) {
  const [text, setText] = useState(typeof value === 'string' ? value : toText(value, 0))
  return html`<input class="mono" spellcheck="false" autocomplete="off" ...${props} value=${text} onInput=${e => { setText(e.target.value); props.onChange(parseInput(type, e.target.value)) }} onChange=${null} />`
}

function Fields({ schema, definitions, value, onChange, errors, prefix = '' }) {
  return Object.entries(schema.properties).map(([name, raw]) => {
    const property = resolve(raw, definitions), path = prefix + name, error = errors.find(e => e.path === path), set = v => onChange({ ...value, [name]: v })
    if (property.properties && value[name]) return html`<fieldset><legend>${name}</legend><${Fields} ...${{ schema: property, definitions, value: value[name], onChange: set, errors, prefix: path + '.' }} /></fieldset>`
    if (property.type === 'boolean') return html`<label class="row"><input type="checkbox" checked=${value[name]} onChange=${e => set(e.target.checked)} />${name}</label>`
    const { type = 'JSON', minimum, maximum } = property
    const hint = [type === 'string' ? 'text' : type, minimum != null && maximum != null ? `${minimum} to ${maximum}` : minimum != null && `at least ${minimum}`, !schema.required?.includes(name) && 'optional'].filter(Boolean).join(', ')
    return html`<label class="f"><span>${name} <span class="dim">${hint}</span></span>${property.enum ? html`<select aria-invalid=${!!error} onChange=${e => set(property.enum[e.target.selectedIndex])}>${property.enum.map(option => html`<option selected=${option === value[name]}>${option}</option>`)}</select>`
      : html`<${Input} type=${type} aria-invalid=${!!error} value=${value[name]} onChange=${set} />`}${error && html`<span class="error">${error.message}</span>`}</label>`
  })
}

function CallDialog({ service, endpoint, onClose }) {
  const name = `${service}.${endpoint.name}`, definitions = endpoint.parameters.$defs || {}, [value, setValue] = useState(() => defaultsOf(endpoint.parameters, definitions))
  const [{ pending, result, error }, setState] = useState({}), [typed, setTyped] = useState('')
  const onSubmit = event => {
    event.preventDefault()
    setState({ pending: true })
    api.send('POST', '/calls', { endpoint: name, arguments: value, timeout_s: 5 }).then(response => setState({ result: response.data }), error => setState({ error }))
  }
  return html`<${Dialog} kind="drawer" label=${`Call ${name}`} onClose=${onClose}><form onSubmit=${onSubmit}>
    <div class="row between"><h2 class="mono" style="font-size:1rem">${name}</h2><button type="button" class="btn plain" onClick=${e => e.target.closest('dialog').close()}>Close</button></div>
    <${Fields} schema=${endpoint.parameters} definitions=${definitions} value=${value} onChange=${setValue} errors=${error?.details || []} />
    ${may('service:write') ? html`${!endpoint.idempotent && html`<div class="note warn"><${ConfirmName} name=${name} text=${typed} onInput=${setTyped}>This call runs in <b>${clusterInfo.get()?.name}</b> as ${clusterInfo.get()?.user.account}, and may change data.<//></div>`}
    <button class="btn primary" disabled=${(!endpoint.idempotent && typed !== name) || pending}>${pending ? 'Calling…' : 'Call'}</button>` : html`<p class="note">To call it here, log in with an account that has the scope service:write.</p>`}
    <div aria-live="polite" class="stack">${error && html`<${ErrorMessage} error=${error} />`}${result && html`<div class="row between"><h2>Result</h2><span class="dim">${formatMs(result.duration_ms)} on ${result.node} · <a class="link" href=${'#/traces/' + result.trace_id}>Trace</a></span></div><pre class="code wrap">${toText(result.result)}</pre>`}</div>
  </form><//>`
}

// --- One service

// Splits the traffic between two versions.
function TrafficSplit({ service }) {
  const versions = Object.entries(service.versions), [[current], [next, initial] = []] = versions, percent = Math.round(initial * 100)
  const [share, setShare] = useState(null), [typed, setTyped] = useState(''), [error, setError] = useState(null), shown = share ?? percent // share: the draft
  const bar = html`<div class="split">${versions.map(([version, part], i) => { const width = versions.length === 2 ? i ? shown : 100 - shown : Math.round(part * 100); return html`<i style=${`width:${width}%`}>${width > 14 ? (version || 'no version') + ' · ' : ''}${width}%</i>` })}</div>`
  if (versions.length !== 2 || !may('route:write')) return html`<section class="sec"><h2>Traffic split</h2>${bar}<p class="dim" style="margin-top:.5rem">${versions.length === 1 ? 'To split the traffic, start an instance of another version.' : versions.length > 2 ? 'To split the traffic between more than two versions, use the command microos route.' : 'To change the split, log in with an account that has the scope route:write.'}</p></section>`
  const reset = () => { setShare(null); setTyped(''); setError(null) }
  const save = () => api.send('PUT', '/traffic/' + encodeURIComponent(service.name), { [current]: 1 - share / 100, [next]: share / 100 }).then(reset, setError)
  return html`<section class="sec"><h2>Traffic split</h2>${bar}
    <label class="f" style="margin-top:.625rem"><span>Traffic share of ${next}</span><input type="range" min="0" max="100" step="5" value=${shown} onInput=${e => setShare(+e.target.value)} /></label>
    ${share != null && html`<div class="note warn stack" style="margin-top:.75rem"><${ConfirmName} name=${service.name} text=${typed} onInput=${setTyped}>${share}% of all calls will go to version ${next}.<//><div class="row"><button class="btn primary" disabled=${typed !== service.name} onClick=${save}>Change the split</button><button class="btn plain" onClick=${reset}>Cancel</button></div></div>`}
    ${error && html`<${ErrorMessage} error=${error} />`}</section>`
}

function ServiceDetail({ name }) {
  const seconds = timeRange.use(), reply = useApi(`/services/${encodeURIComponent(name)}?span=${seconds}`), [endpoint, setEndpoint] = useState(null) // in the call form
  return html`<${Page} title=${name} parent=${['Services', '#/services']} reply=${reply} missingNote="Rates exclude them" tools=${html`<a class="btn mid" href=${'#/logs?service=' + name}>Logs</a><a class="btn mid" href=${'#/traces?service=' + name}>Traces</a><${TimeRangeSelect} />`}>${service => {
    const connections = [...service.callers.map(e => [e.from, 'caller', e]), ...service.dependencies.map(e => [e.to, 'dependency', e])]
    return html`
    <div class="stack" style="gap:1.75rem">
    ${service.alerts.map(a => html`<div class=${'note ' + a.level}><b>${a.title}.</b> ${a.text} <span class="row gap" style="margin-top:.25rem">${a.links.filter(link => link.href !== location.hash).map(link => html`<a class="link" href=${link.href}>${link.label}</a>`)}</span></div>`)}
    <div class="half">
      <section class="sec"><h2>Latency</h2><${Chart} label="Latency" from=${Date.now() - seconds * 1000} to=${Date.now()} format=${formatMs} annotations=${service.annotations} series=${[{ name: 'median', color: 'var(--accent-2)', points: service.latency.p50 }, { name: 'p99', color: service.p99_ms > 500 ? 'var(--error-mark)' : 'var(--accent)', points: service.latency.p99 }]} /></section>
      <section class="sec"><h2>Callers and dependencies</h2><table><tbody>
        ${connections.map(([other, relation, e]) => html`<tr class="go"><td><a class="cover" href=${'#/services/' + other}>${other}</a> <span class="dim">${relation}</span></td><td class="n">${formatRate(e.rate)}</td><td class="n mid">${formatMs(e.p50_ms || null)}</td><td class=${'n ' + errorLevel(e.error_rate)}>${formatPercent(e.error_rate)}</td></tr>`)}
        ${!connections.length && html`<tr><td class="dim">No calls in the last ${seconds / 60} min.</td></tr>`}</tbody></table></section>
    </div>
    <section class="sec"><h2>Endpoints</h2><table><thead><tr><th>Endpoint</th><th class="n">Calls</th><th class="n mid">Median</th><th class="n mid">p99</th><th class="n">Error rate</th><th class="n"><span class="sr">Try</span></th></tr></thead><tbody>
      ${service.endpoints.map(e => html`<tr class="go"><td><span class="row wrap" style="gap:0 .5rem"><span class="mono strong">${e.name}</span><span class="dim mono wide truncate">(${Object.keys(e.parameters.properties).join(', ')})</span>${e.idempotent && html`<span class="dim mid" title="A repeated call has no further effect. microos may retry it.">idempotent</span>`}</span></td>
        <${RateCell} item=${e} /><${LatencyCells} item=${e} /><${ErrorRateCell} item=${e} /><td class="n"><button class="link cover" aria-label=${`Try ${e.name}`} onClick=${() => setEndpoint(e)}>Try</button></td></tr>`)}</tbody></table></section>
    <div class="half">
      <section class="sec"><h2>Instances</h2><table><thead><tr><th>Node</th><th>Version</th><th class="n">Calls</th><th class="n mid">In flight</th><th class="n">Error rate</th></tr></thead><tbody>${service.instances.map(i => html`<tr class="go"><td><span class="row"><${StatusIcon} status=${i.state} /><a class="cover" href=${'#/nodes/' + i.node}>${i.node}</a></span></td><td>${i.version}</td><td class="n">${formatRate(i.rate)}</td><td class="n mid">${i.in_flight}</td><td class=${'n ' + errorLevel(i.error_rate)}>${formatPercent(i.error_rate)}</td></tr>`)}</tbody></table></section>
      <${TrafficSplit} key=${name} service=${service} />
    </div></div>
    ${endpoint && html`<${CallDialog} service=${name} endpoint=${endpoint} onClose=${() => setEndpoint(null)} />`}` }}<//>`
}

export default () => { const name = route().parts[1]; return name ? html`<${ServiceDetail} key=${name} name=${name} />` : html`<${ServiceList} />` }
