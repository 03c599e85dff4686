// Events: the topics, and for one topic the groups that subscribe to it and its latest events.
import { html, useApi, Page, PickList, EmptyState, StatusIcon, route, formatNumber, formatTime, toText } from './ui.js'

const LAG_MAX = 10000 // a node counts no more

const GroupRow = ({ group: g }) => html`<tr><td><span class="row"><${StatusIcon} status=${g.members.length && !g.failing ? 'alive' : 'warn'} /><span class="strong">${g.name}</span></span></td><td class="mid soft">${g.members.map((node, i) => html`${i > 0 && ', '}<a class="link" href=${'#/nodes/' + node}>${node}</a>`)}${!g.members.length && html`<span class="warn">none</span>`}</td><td class=${'n ' + (g.failing ? 'warn strong' : '')}>${formatNumber(g.failing)}</td><td class="n">${g.lag >= LAG_MAX ? 'over ' : ''}${formatNumber(g.lag)}</td></tr>`

const Groups = ({ groups }) => html`<table><thead><tr><th>Group</th><th class="mid">Members</th><th class="n">Failed</th><th class="n">Not handled</th></tr></thead><tbody>${groups.map(g => html`<${GroupRow} group=${g} />`)}</tbody></table>
  ${groups.filter(g => !g.members.length).map(g => html`<p class="note warn" style="margin-top:.75rem"><b>${g.name}</b> has no members. Its events wait until a service with this group starts.</p>`)}`

const Topic = ({ topic, latest }) => html`<div class="stack" style="gap:1.5rem"><section class="sec"><h2>Groups that subscribe to ${topic.name}</h2>
  ${topic.groups.length ? html`<${Groups} groups=${topic.groups} />` : html`<p class="dim">No group subscribes to this topic.</p>`}</section>
  <section class="sec"><h2>Latest events</h2><table><thead><tr><th>Time</th><th class="mid">Key</th><th>Value</th><th class="mid">Producer</th><th class="n">Trace</th></tr></thead><tbody>${latest?.map(e => html`<tr key=${e.id}><td class="dim nowrap">${formatTime(e.time)}</td><td class="mono mid">${e.key}</td><td class="mono soft break">${toText(e.value, 0)}</td><td class="mid">${e.producer}</td><td class="n">${e.trace_id && html`<a class="link" href=${'#/traces/' + e.trace_id} aria-label=${`Trace of the event at ${formatTime(e.time)}`}>Open</a>`}</td></tr>`)}</tbody></table></section></div>`

export default function Events() {
  const reply = useApi('/streams'), selected = route().parts[1], name = selected || reply.data?.streams[0]?.name, { data } = useApi(name && '/streams/' + encodeURIComponent(name))
  return html`<${Page} title=${selected || 'Events'} parent=${selected && ['Events', '#/events']} reply=${reply} flush=${true}>${({ streams, idle_groups: idle, searched }) => {
    if (!streams.length) return html`<${EmptyState} title="No events yet" more=${html`<pre class="code">microos event publish order.placed '{"id": "o-1"}'</pre>`}>A topic appears with its first event.<//>`
    const topic = streams.find(s => s.name === name) || { name, groups: [] }
    return html`<div class=${'pane ' + (selected ? 'picked' : '')}>
    <${PickList} label="Topics" view="events" items=${streams} selected=${name} after=${s => html`<span class="row dim" style="font-weight:400">${s.groups.some(g => !g.members.length || g.failing) && html`<${StatusIcon} status="warn" />`}${formatNumber(s.event_count)}</span>`}>
      <p class="dim" style="padding:0 .5rem .5rem">Topics of the latest ${formatNumber(searched)} events</p><//>
    <div><${Topic} topic=${topic} latest=${data?.name === name ? data.latest : null} />
      ${idle.length > 0 && html`<section class="sec" style="margin-top:1.5rem"><h2>Groups whose topics have no events</h2><${Groups} groups=${idle} /></section>`}</div></div>` }}<//>`
}
