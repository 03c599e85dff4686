// Overview: cluster health, active alerts, the service map and recent events.
import { html, useState, useApi, useWidth, Page, EmptyState, StatusIcon, Sparkline, TimeRangeSelect, timeRange, clusterInfo, formatRate, formatMs, formatPercent, formatNumber, formatAge, formatTime, errorLevel } from './ui.js'

// --- Service map

// Arranges the services in layers from callers to dependencies, and orders each layer to shorten the edges.
// withLanes: an edge across several layers gets a narrow lane (~edge~layer) in each, so that it passes between the boxes.
function layOut(services, edges, withLanes) {
  const depth = Object.fromEntries(services.map(s => [s.name, 0])), layers = []
  for (let i = 0; i < services.length; i++) for (const e of edges) if (e.from !== e.to && depth[e.to] <= depth[e.from] && depth[e.from] < services.length) depth[e.to] = depth[e.from] + 1
  services.forEach(s => (layers[depth[s.name]] ||= []).push(s.name))
  const routes = edges.map((e, i) => {
    const route = [e.from]
    if (withLanes) for (let d = depth[e.from] + 1; d < depth[e.to]; d++) { const lane = `~${i}~${d}`; depth[lane] = d; layers[d].push(lane); route.push(lane) }
    return [...route, e.to]
  })
  const neighbours = {}
  routes.forEach(route => route.slice(1).forEach((name, i) => { (neighbours[name] ||= []).push(route[i]); (neighbours[route[i]] ||= []).push(name) }))
  const filled = layers.filter(Boolean)
  const average = (name, layer) => { // mean relative position of the neighbours
    const positions = (neighbours[name] || []).map(other => { const l = filled.find(l => l.includes(other)); return l === layer ? .5 : (l.indexOf(other) + .5) / l.length })
    return positions.length ? positions.reduce((a, b) => a + b) / positions.length : .5
  }
  for (let round = 0; round < 6; round++) filled.forEach(layer => layer.sort((a, b) => average(a, layer) - average(b, layer)))
  return { layers: filled, routes }
}
const sizeOf = name => name[0] === '~' ? .35 : 1, sizeOfLayer = layer => layer.reduce((sum, name) => sum + sizeOf(name), 0)

// Reduces a large map to `limit` services: those with alerts, or else the busiest, and their neighbours.
function reduceMap({ services, edges }, limit) {
  if (services.length <= limit) return { services, edges }
  const unhealthy = services.filter(s => s.health !== 'ok'), busiest = [...services].sort((a, b) => b.rate - a.rate).slice(0, 4)
  const keep = new Set((unhealthy.length ? unhealthy : busiest).slice(0, limit).map(s => s.name))
  for (const e of [...edges].sort((a, b) => b.error_rate - a.error_rate || b.rate - a.rate)) if (keep.size < limit && keep.has(e.from) !== keep.has(e.to)) keep.add(keep.has(e.from) ? e.to : e.from)
  return { services: services.filter(s => keep.has(s.name)), edges: edges.filter(e => keep.has(e.from) && keep.has(e.to)) }
}

function ServiceMap({ data: all, showAll }) {
  const [ref, width] = useWidth(700), [active, setActive] = useState(null) // the service under the pointer or with the focus
  const vertical = width < 560, data = showAll ? all : reduceMap(all, vertical ? 7 : 10)
  const { layers: columns, routes } = layOut(data.services, data.edges, !vertical)
  // A narrow map has rows of at most four services.
  const layers = vertical ? columns.flatMap(l => Array.from({ length: Math.ceil(l.length / 4) }, (_, i) => l.slice(i * 4, i * 4 + 4))) : columns
  const largest = Math.max(...layers.map(sizeOfLayer)), boxHeight = 46
  const boxWidth = vertical ? Math.min(104, (width - 8 * (largest - 1)) / largest - 1) : Math.max(92, Math.min(148, (width - (layers.length - 1) * 112) / layers.length))
  const height = vertical ? Math.max(0, layers.length * 118 - 60) : Math.max(250, largest * (largest > 6 ? 62 : 84))
  const hasLabels = !vertical && (width - boxWidth * layers.length) / (layers.length - 1) > 100
  const position = {} // upper left corner of each box
  layers.forEach((layer, d) => {
    let before = 0
    layer.forEach(name => {
      const share = (before + sizeOf(name) / 2) / sizeOfLayer(layer)
      before += sizeOf(name)
      position[name] = vertical ? { x: Math.max(0, Math.min(width - boxWidth, share * width - boxWidth / 2)), y: d * 118 + 2 }
        : { x: d / Math.max(1, layers.length - 1) * (width - boxWidth - 4) + 2, y: share * height - boxHeight / 2 }
    })
  })
  const related = active && new Set([active, ...data.edges.flatMap(e => e.from === active ? [e.to] : e.to === active ? [e.from] : [])])
  const start = p => vertical ? [p.x + boxWidth / 2, p.y + boxHeight] : [p.x + boxWidth, p.y + boxHeight / 2]
  const end = p => vertical ? [p.x + boxWidth / 2, p.y] : [p.x, p.y + boxHeight / 2]
  const curve = (x1, y1, x2, y2) => {
    const bend = vertical ? (y2 - y1) / 2 : Math.min(90, (x2 - x1) / 2)
    return vertical ? `C${x1},${y1 + bend} ${x2},${y2 - bend} ${x2},${y2}` : `C${x1 + bend},${y1} ${x2 - bend},${y2} ${x2},${y2}`
  }
  const lines = data.edges.map((edge, i) => {
    const stops = routes[i].map(name => position[name]), { x, y } = stops.at(-1)
    const path = stops.slice(1).map((stop, k) => (k ? 'L' : 'M') + start(stops[k]) + curve(...start(stops[k]), ...end(stop))).join('')
    return { edge, level: errorLevel(edge.error_rate), path, labelX: x + boxWidth, labelY: y - 5, inactive: related && edge.from !== active && edge.to !== active }
  })
  // Calls with errors have a label above the called service, for the caller with the highest error rate, then call rate.
  const labelled = {}
  lines.forEach(line => {
    const best = labelled[line.edge.to]?.edge, { edge } = line
    if (!best || edge.error_rate > best.error_rate || (edge.error_rate === best.error_rate && edge.rate > best.rate)) labelled[edge.to] = line
  })
  const isLabelled = line => (active && line.edge.from === active) || ((active ? line.edge.to === active : line.level) && labelled[line.edge.to] === line)
  return html`<div ref=${ref}><svg class="map" width="100%" height=${height} viewBox=${`0 0 ${width} ${height}`} role="group" aria-label="Service map">
    ${lines.map(l => html`<path class=${`e ${l.level} ${l.inactive ? 'off' : ''}`} d=${l.path} stroke-width=${Math.max(1, Math.log2(l.edge.rate || 1) / 1.8).toFixed(1)} />`)}
    ${data.services.map(s => { const { x, y } = position[s.name]; return html`<a key=${s.name} href=${'#/services/' + s.name} class=${`${s.health === 'ok' ? '' : s.health} ${related && !related.has(s.name) ? 'off' : ''}`} aria-label=${`${s.name}: ${formatRate(s.rate)}, error rate ${formatPercent(s.error_rate)}`}
      onPointerEnter=${() => setActive(s.name)} onPointerLeave=${() => setActive(null)} onFocus=${() => setActive(s.name)} onBlur=${() => setActive(null)}>
      <rect class="box" x=${x} y=${y} width=${boxWidth} height=${boxHeight} rx="4" /><text x=${x + 10} y=${y + 19} font-weight="600">${s.name}</text>
      <text class="s" x=${x + 10} y=${y + 35}>${vertical ? formatRate(s.rate) : boxWidth < 120 ? formatMs(s.p99_ms || null) : `${formatRate(s.rate)} · ${formatMs(s.p99_ms || null)}`}</text></a>` })}
    ${hasLabels && lines.filter(isLabelled).map(l => html`<text class=${'lab ' + l.level} x=${l.labelX} y=${l.labelY} text-anchor="end">${active && l.edge.from !== active ? l.edge.from + ': ' : ''}${formatRate(l.edge.rate)}, ${l.level ? formatPercent(l.edge.error_rate) + ' errors' : formatMs(l.edge.p50_ms || null)}</text>`)}
  </svg></div>`
}

// --- The view

const Metric = ({ label, value, history, level = '', min }) => html`<div class="metric"><span class="soft">${label}</span>${history ? html`<${Sparkline} values=${history} level=${level} min=${min} />` : html`<span />`}<b class=${level}>${value}</b></div>`

const NoServices = () => html`<${EmptyState} title="No services yet" more=${html`<pre class="code">import microos, trio

stock = microos.Service("stock", version="1.0")

@stock.rpc
async def available(item: str) -> int:
    return 41

async def main():
    async with microos.open(stock, seeds=["${clusterInfo.use()?.address}"]) as node:
        await trio.sleep_forever()

trio.run(main)</pre>`}>A service appears here after its process has joined the cluster. Example:<//>`

export default function Overview() {
  const seconds = timeRange.use(), reply = useApi('/overview?span=' + seconds), map = useApi('/service-map?span=' + seconds), [showAll, setShowAll] = useState(false)
  return html`<${Page} title="Overview" reply=${reply} missingNote="Totals exclude them" tools=${html`<${TimeRangeSelect} />`}>${({ health, alerts, service_count, metrics, store, raft, events }) => health === 'empty' ? html`<${NoServices} />` : html`
    <div class="two state">
      <section class="sec" aria-label="Health">
        <p class="headline">${health === 'ok' ? `All services are healthy${metrics.error_rate < .002 ? '' : ' now'}.` : alerts[0].title + '.'}</p>
        ${health === 'ok' && html`<p class="soft">${service_count === 1 ? 'One service is' : service_count + ' services are'} available.${metrics.error_rate >= .002 && html` Some earlier calls have failed: <a class="link" href="#/traces?errors=1">failed traces</a>`}</p>`}
        ${alerts.map((a, i) => html`<article class="alert" key=${a.id}><${StatusIcon} status=${a.level} /><div>${i > 0 ? html`<h2>${a.title}</h2>` : html`<h2 class="sr">${a.title}</h2>`}<p>${a.text} <span class="dim nowrap">Since ${formatTime(a.since)}, ${formatAge(a.since)}.</span></p>
          <div class="do">${a.links.map(link => html`<a class="link" href=${link.href}>${link.label}</a>`)}</div></div>${a.history.length > 0 && html`<${Sparkline} values=${a.history} level=${a.level === 'error' ? 'error' : ''} width=${120} height=${38} />`}</article>`)}
      </section>
      <section class="sec" aria-label="Key metrics">
        <${Metric} label="Calls" value=${formatRate(metrics.rate)} history=${metrics.rate_history} />
        <${Metric} label="Error rate" value=${formatPercent(metrics.error_rate)} history=${metrics.error_rate_history} level=${metrics.error_rate >= .002 ? 'error' : ''} min=${.004} />
        <${Metric} label="p99 latency" value=${formatMs(metrics.p99_ms || null)} history=${metrics.p99_history} />
        <${Metric} label="Replicated slots" value=${store.fully_replicated === store.slots ? 'all' : `${formatNumber(store.fully_replicated)} of ${formatNumber(store.slots)}`} level=${store.fully_replicated < store.slots ? 'warn' : ''} />
        <${Metric} label=${`Raft leader ${raft.leader || 'missing'}`} value=${`${raft.voters_up}/${raft.voters} voters`} />
      </section>
    </div>
    <div class="rule" />
    <div class="two">
      <section class="sec"><div class="h"><h2>Service map</h2>${map.data?.services.length > 10 && html`<span class="right soft"><span class="mid">${showAll ? '' : health === 'ok' ? 'Busiest services ' : 'Services with alerts '}</span><button class="link" onClick=${() => setShowAll(!showAll)}>${showAll ? 'Show fewer' : `Show all ${map.data.services.length}`}</button></span>`}</div>${map.data ? html`<${ServiceMap} data=${map.data} showAll=${showAll} />` : html`<div style="height:336px" />`}</section>
      <section class="sec"><h2>Recent events</h2><ul class="feed">${events.map(e => html`<li class="go" key=${e.id}><time datetime=${new Date(e.time).toISOString()}>${formatTime(e.time).slice(0, 5)}</time><p>${e.level !== 'info' && html`<${StatusIcon} status=${e.level} /> `}<a class="cover" style="font-weight:400" href=${e.href}>${e.message}</a></p></li>`)}${!events.length && html`<li class="dim">none</li>`}</ul></section>
    </div>`}<//>`
}
