// Nodes: ring ownership, the Raft group and the list of cluster members.
import { html, useState, useMemo, useApi, Page, StatusIcon, Meter, route, formatNumber, formatBytes, formatSeconds } from './ui.js'

const SLOTS = 1024
// One arc of the ring picture, from slot to slot.
const arc = (radius, from, to) => {
  const point = slot => { const angle = slot / SLOTS * 2 * Math.PI; return `${(150 + radius * Math.sin(angle)).toFixed(1)} ${(150 - radius * Math.cos(angle)).toFixed(1)}` }
  return `M${point(from + .06)}A${radius} ${radius} 0 0 1 ${point(to - .06)}`
}
// The path of all slots whose owner in circle `replica` matches. Adjacent slots form one arc of at most 250 slots.
function arcs(owners, replica, matches) {
  const radius = 140 - replica * 13
  let path = '', start = -1
  for (let slot = 0; slot <= SLOTS; slot++) {
    const match = slot < SLOTS && matches(owners[slot][replica])
    if (match && start < 0) start = slot
    if (start >= 0 && (!match || slot - start > 250)) { path += arc(radius, start, slot); start = match ? slot : -1 }
  }
  return path
}

// Shows all slots, or the slots on one node.
function Ring({ ring, node }) {
  const selected = ring.nodes.indexOf(node), isAll = selected < 0
  const paths = useMemo(() => {
    const unavailable = new Set(ring.unavailable.map(name => ring.nodes.indexOf(name)))
    const isMarked = owner => isAll ? unavailable.has(owner) : owner === selected
    return Array.from({ length: ring.replication_factor }, (_, replica) => [arcs(ring.owners, replica, owner => !isMarked(owner)), arcs(ring.owners, replica, isMarked)])
  }, [ring, selected])
  const count = isAll ? ring.fully_replicated : ring.owners.filter(owners => owners.includes(selected)).length
  return html`<svg viewBox="0 0 300 300" role="img" aria-label=${isAll ? `${ring.slots} slots, ${ring.under_replicated} under-replicated, ${ring.migrating.length} migrating` : `${count} of ${ring.slots} slots on ${node}`}>
    ${paths.map(([rest, marked]) => html`<path class=${isAll ? 'base' : 'rest'} d=${rest} /><path class=${isAll ? 'lacks' : 'mine'} d=${marked} />`)}
    <text x="150" y="146" font-size="24" font-weight="600">${formatNumber(count)}</text><text class="s" x="150" y="166">${isAll ? `of ${formatNumber(ring.slots)} fully replicated` : 'slots on ' + node}</text></svg>`
}

function RaftGroup({ raft: { term, index, members } }) {
  const voters = members.filter(m => m.role !== 'learner').length
  const current = members.filter(m => m.role === 'learner' && m.lag != null && m.lag <= 20).length // learners shown as a number only
  return html`<p class="soft" style="margin-bottom:.5rem">Term ${term}, index ${formatNumber(index)}. Config and locks require ${Math.floor(voters / 2) + 1} of ${voters} voters.</p><ul class="raft">
    ${members.filter(m => m.role !== 'learner' || !(m.lag <= 20)).map(m => html`<li><span class="truncate">${m.node}</span><span class=${m.role === 'leader' ? 'strong' : 'soft'}>${m.role}</span>${m.lag ? html`<${Meter} value=${1 - m.lag / 400} level=${m.lag > 100 ? 'warn' : ''} label=${`${m.lag} entries behind`} />` : html`<span />`}<span class=${'n ' + (m.lag > 100 ? 'warn' : 'dim')}>${m.lag == null ? 'no response' : m.lag ? m.lag + ' behind' : 'up to date'}</span></li>`)}</ul>${current > 0 && html`<p class="dim" style="padding:.5rem 0;border-top:1px solid var(--line)">${current} ${current === 1 ? 'learner is' : 'learners are'} up to date.</p>`}`
}

function NodeSummary({ node }) {
  return html`<div class=${'note ' + (node.state === 'alive' ? '' : 'warn')} style="margin-bottom:1rem"><div class="row between wrap"><span><b>${node.name}</b> ${node.state === 'alive' ? `is alive (incarnation ${node.incarnation}).` : `has been ${node.state} for ${formatSeconds((Date.now() - node.since) / 1000)}. ${node.state === 'suspect' ? 'If it does not respond, it is declared dead.' : 'Its slots are replicated to other nodes.'}`} <span class="mono dim">ID ${node.id} ${node.rights}</span></span><span class="row gap"><a class="link" href=${'#/logs?node=' + node.name}>Logs</a>${node.services.map(s => s.split(' ')[0]).map(service => html`<a class="link" href=${'#/services/' + service}>${service}</a>`)}</span></div></div>`
}

export default function Nodes() {
  const selected = route().parts[1], reply = useApi('/nodes'), ring = useApi('/ring'), raft = useApi('/raft'), [hovered, setHovered] = useState(null)
  return html`<${Page} title="Nodes" reply=${reply} missingNote="Their load is the last reported value">${nodes => { const node = nodes.find(n => n.name === selected); return html`
    <div class="half">
      <section class="sec"><h2>Ring ownership</h2>${ring.data ? html`<div class="ring"><${Ring} ring=${ring.data} node=${hovered || selected} /><dl class="kv">
        <dt>Replication factor</dt><dd>${ring.data.replication_factor}</dd><dt>Under-replicated</dt><dd class=${ring.data.under_replicated ? 'warn' : ''}>${ring.data.under_replicated || 'none'}</dd><dt>Migrating</dt><dd>${ring.data.migrating.length || 'none'}</dd><dt>Ring epoch</dt><dd>${ring.data.epoch}</dd><dt class="dim" style="grid-column:1/-1;max-width:17rem;margin-top:.5rem">Each circle is one replica. Amber marks replicas on unavailable nodes. Hover over a node below to highlight its slots.</dt></dl></div>` : html`<div style="height:19rem" />`}</section>
      <section class="sec"><h2>Raft group</h2>${raft.data && html`<${RaftGroup} raft=${raft.data} />`}</section>
    </div>
    <div style="margin-top:2rem">
    ${node && html`<${NodeSummary} node=${node} />`}
    <section class="sec"><table><thead><tr><th>Node</th><th class="wide">Address</th><th>Services</th><th class="mid">Zone</th><th class="wide">Raft role</th><th class="mid" style="width:9rem">CPU</th><th class="n mid">Memory</th><th class="n wide">Slots</th><th class="n">Uptime</th></tr></thead><tbody>
      ${[...nodes].sort((a, b) => (a.state === 'alive') - (b.state === 'alive')).map(n => html`<tr key=${n.name} class=${'go ' + (n.name === selected ? 'on' : '')} onPointerEnter=${() => setHovered(n.name)} onPointerLeave=${() => setHovered(null)}><td><span class="row nowrap"><${StatusIcon} status=${n.state} /><a class="cover" aria-current=${n.name === selected ? 'true' : undefined} href=${n.name === selected ? '#/nodes' : '#/nodes/' + n.name}>${n.name}</a>${n.state !== 'alive' && html`<span class="warn">${n.state}</span>`}</span></td>
        <td class="wide mono dim">${n.address}</td><td>${n.services.join(', ') || html`<span class="dim">none</span>`}</td><td class="mid">${n.zone}</td><td class="wide">${n.raft_role === 'leader' ? html`<b>leader</b>` : html`<span class="soft">${n.raft_role}</span>`}</td>
        <td class="mid">${n.cpu == null ? html`<span class="dim">unknown</span>` : html`<span class="row"><span class="grow"><${Meter} value=${n.cpu} level=${n.cpu > .85 ? 'warn' : ''} /></span><span class=${n.cpu > .85 ? 'warn' : ''} style="width:2.25rem;text-align:right">${Math.round(n.cpu * 100)}%</span></span>`}</td>
        <td class="n mid">${n.memory_bytes == null ? '–' : formatBytes(n.memory_bytes)}</td><td class="n wide">${n.slots}</td><td class="n">${n.uptime_s == null ? '–' : formatSeconds(n.uptime_s)}</td></tr>`)}</tbody></table></section>
    </div>` }}<//>`
}
