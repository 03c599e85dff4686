// Databases: those that nodes serve, their tables, and the records of one table.
import { html, useState, useApi, Page, PickList, EmptyState, StatusIcon, route, formatRate, formatMs, formatAge, formatPercent, errorLevel, toText } from './ui.js'

const STATUS = { passing: 'alive', warning: 'warn', critical: 'error' }

const Summary = ({ database: d }) => html`<div class="row wrap" style="gap:.25rem 2rem;margin-bottom:1.25rem"><span class="row"><${StatusIcon} status=${d.health} /><b>${{ ok: 'The database answers.', warn: 'Some nodes cannot use the database.', error: 'No node can use the database.' }[d.health]}</b></span>
  <span class="row soft">Served by ${d.nodes.map(n => html`<span class="row" style="gap:.25rem"><${StatusIcon} status=${STATUS[n.health] || 'warn'} /><a class="link" href=${'#/nodes/' + n.node}>${n.node}</a></span>`)}</span>
  <span class="dim">${d.kind}, requests: ${formatRate(d.rate)}, p99 ${formatMs(d.p99_ms || null)}, <span class=${errorLevel(d.error_rate)}>${formatPercent(d.error_rate)} errors</span></span></div>`

function Records({ path, table }) {
  const [id, setId] = useState(''), [after, setAfter] = useState(''), reply = useApi(`${path}?${new URLSearchParams(id ? { id } : { after })}`), { data } = reply
  const fields = Object.entries(table.fields).map(([name, kind]) => `${name} (${kind})`).join(', ')
  return html`<section class="sec"><div class="h"><h2 class="truncate">Records in ${table.name}</h2><input data-find class="right" type="search" aria-label="Record ID" placeholder="Record ID" value=${id} onInput=${e => { setId(e.target.value); setAfter('') }} /></div>
    <p class="dim">Indexed fields: ${fields || 'none'}.</p>
    ${data ? html`<table><thead><tr><th>ID</th><th>Value</th><th class="n mid">Version</th><th class="n mid">Updated</th></tr></thead><tbody>${data.records.map(r => html`<tr key=${r.id}><td class="mono strong break" style="min-width:7rem">${r.id}</td><td class="mono soft break">${toText(r.value, 0)}</td><td class="n mid dim">${r.version}</td><td class="n mid dim">${formatAge(r.updated_at)}</td></tr>`)}</tbody></table>
    ${!data.records.length && html`<${EmptyState} title=${id ? 'No record has this ID' : 'No records yet'}>${id ? 'The search matches the whole ID.' : 'Services write records with node.db.table.'}<//>`}
    <div class="row" style="margin-top:.75rem">${after && html`<button class="btn" onClick=${() => setAfter('')}>First records</button>`}${data.next && html`<button class="btn" onClick=${() => setAfter(data.next)}>Next records</button>`}</div>` : reply.error && html`<p class="note warn">${reply.error.message}</p>`}</section>`
}

export default function Databases() {
  const reply = useApi('/databases'), [, selected, selectedTable] = route().parts, database = reply.data?.find(d => d.name === selected) || reply.data?.[0], name = database?.name
  const path = '/databases/' + encodeURIComponent(name), found = useApi(name && path), tables = name && found.data?.name === name ? found.data.tables : null, table = tables?.find(t => t.name === selectedTable) || tables?.[0]
  return html`<${Page} title=${selected || 'Databases'} parent=${selected && ['Databases', '#/databases']} reply=${reply} flush=${true} missingNote="Rates exclude them">${databases => !database ? html`<${EmptyState} title="No databases yet" more=${html`<pre class="code">microos-node --db shop=postgresql://shop@10.0.0.5/shop</pre>`}>A node serves a database to all others.<//>` : html`<div class=${'pane ' + (selected ? 'picked' : '')}>
    <${PickList} label="Databases" view="databases" items=${databases} selected=${name} after=${d => d.health !== 'ok' && html`<${StatusIcon} status=${d.health} />`} />
    <div><${Summary} database=${database} />
      ${tables?.length > 1 && html`<p class="row wrap" style="margin-bottom:1rem">${tables.map(t => html`<a class="btn" aria-current=${t === table ? 'true' : undefined} href=${`#${path}/${t.name}`}>${t.name}</a>`)}</p>`}
      ${table ? html`<${Records} key=${path + table.name} path=${`${path}/${table.name}`} table=${table} />` : tables ? html`<${EmptyState} title="No tables yet">A table is created by its first use.<//>` : found.error ? html`<p class="note warn">${found.error.message}</p>` : html`<p class="dim">Loading…</p>`}</div></div>`}<//>`
}
