// Locks: their holders, and elected leaders.
import { html, useApi, Page, EmptyState, StatusIcon, formatAge } from './ui.js'

const Table = ({ items, kind, holder }) => html`<table><thead><tr><th>${kind}</th><th>${holder}</th><th class="mid">Since</th><th class="mid">Fencing token</th><th class="n">Waiting</th></tr></thead><tbody>
  ${items.map(l => html`<tr key=${l.name}><td class="strong break">${l.name}</td><td><span class="row"><${StatusIcon} status=${l.state} /><a class="link" href=${'#/nodes/' + l.node}>${l.node}</a></span></td><td class="mid soft">${formatAge(l.since)}</td><td class="mid mono">${l.token}</td><td class="n">${l.waiters || html`<span class="dim">none</span>`}</td></tr>`)}</tbody></table>
  ${items.filter(l => l.state !== 'alive').map(l => html`<p class="note warn" style="margin-top:.75rem"><b>${l.node}</b> is ${l.state}, and holds <b>${l.name}</b>. When its lease expires, the next node gets a higher fencing token. Storage that checks the token rejects later writes from ${l.node}.</p>`)}`

export default function Locks() {
  return html`<${Page} title="Locks and leaders" reply=${useApi('/locks')}>${({ locks, leaders }) => html`<div class="stack" style="gap:2rem">
    <section class="sec"><h2>Locks</h2>${locks.length ? html`<${Table} items=${locks} kind="Lock" holder="Holder" />` : html`<${EmptyState} title="No locks held" more=${html`<pre class="code">async with node.sync.lock("ledger") as lease:
    ...  # exclusive access, protected by lease.token</pre>`}>A lock is listed while a node holds it.<//>`}</section>
    <section class="sec"><h2>Leaders</h2>${leaders.length ? html`<${Table} items=${leaders} kind="Election" holder="Leader" />` : html`<p class="dim">No service elects a leader.</p>`}</section></div>`}<//>`
}
