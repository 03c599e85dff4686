// Store: replication state, the buckets, the keys of one bucket and the replicas of one key.
import { html, useState, useApi, Page, PickList, EmptyState, StatusIcon, route, formatNumber, formatRate, formatMs, formatBytes, formatSeconds, toText } from './ui.js'

function Replication({ store: s }) {
  const missing = s.slots - s.fully_replicated
  return html`<div class="row wrap" style="gap:.25rem 2rem;margin-bottom:1.25rem"><span class="row" style="align-items:baseline"><${StatusIcon} status=${missing ? 'warn' : 'ok'} /><span><b>${missing ? `${formatNumber(missing)} of ${formatNumber(s.slots)} slots are under-replicated.` : 'All slots are fully replicated.'}</b> ${missing > 0 && s.unavailable.length > 0 && html`<span class="soft">Full replication resumes when ${s.unavailable.join(', ')} responds or is replaced.</span>`}</span></span>
    <span class="dim">Requests: ${formatRate(s.rate)}, p99 ${formatMs(s.p99_ms || null)}</span><span class="dim">${formatBytes(s.memory_bytes)} of ${formatBytes(s.memory_limit_bytes)} memory on this node</span></div>`
}

const KeyDetail = ({ entry }) => html`<h2 class="mono break">${entry.key}</h2><div class="stack"><pre class="code wrap">${toText(entry.value)}</pre><table><thead><tr><th>Replica</th><th>Status</th></tr></thead><tbody>${entry.replicas.map((r, i) => html`<tr><td><span class="row"><${StatusIcon} status=${r.state} /><a class="link" href=${'#/nodes/' + r.node}>${r.node}</a>${i === 0 && html`<span class="dim">primary</span>`}</span></td><td class=${r.state === 'alive' ? '' : 'warn'}>${r.state}</td></tr>`)}</tbody></table>
  <dl class="kv"><dt>Version</dt><dd class="mono">${entry.version}</dd><dt>Slot</dt><dd>${entry.slot ?? 'none, because the bucket is durable'}</dd><dt>Expires</dt><dd>${entry.expires_s == null ? 'never' : 'in ' + formatSeconds(entry.expires_s)}</dd></dl></div>`

function Bucket({ name, selectedKey }) {
  const [prefix, setPrefix] = useState(''), [after, setAfter] = useState(''), path = `/store/${encodeURIComponent(name)}`
  const reply = useApi(`${path}?${new URLSearchParams({ prefix, ...(after && { after }) })}`), keys = reply.data, key = selectedKey || keys?.entries[0]?.key
  const detail = useApi(key && `${path}/${encodeURIComponent(key)}`), entry = detail.data
  return html`<div class=${'half ' + (selectedKey ? 'picked' : '')}><section class="sec"><div class="h"><h2 class="truncate">Keys in ${name}</h2><input data-find class="right" type="search" aria-label="Key prefix" placeholder="Key prefix" value=${prefix} onInput=${e => { setPrefix(e.target.value); setAfter('') }} /></div>
      ${keys ? html`<table><thead><tr><th>Key</th><th class="n mid">Slot</th><th class="n">Replicas</th></tr></thead><tbody>${keys.entries.map(e => { const alive = e.replicas.filter(r => r.state === 'alive').length; return html`<tr class=${'go ' + (e.key === key ? 'on' : '')} key=${e.key}><td><a class="cover mono break" href=${`#${path}/${encodeURIComponent(e.key)}`}>${e.key}</a></td><td class="n mid dim">${e.slot ?? 'durable'}</td><td class=${'n ' + (alive < e.replicas.length ? 'warn' : '')}>${alive} of ${e.replicas.length}</td></tr>` })}</tbody></table>
      ${!keys.entries.length && html`<${EmptyState} title="No matching keys">The search matches the beginning of a key.<//>`}
      <div class="row" style="margin-top:.75rem">${after && html`<button class="btn" onClick=${() => setAfter('')}>First keys</button>`}${keys.next && html`<button class="btn" onClick=${() => setAfter(keys.next)}>Next keys</button>`}</div>` : reply.error && html`<p class="note warn">${reply.error.message}</p>`}</section>
      <section class="sec">${entry?.key === key && entry ? html`<${KeyDetail} entry=${entry} />` : detail.error && html`<p class="note warn">${detail.error.message}</p>`}</section></div>`
}

export default function Store() {
  const reply = useApi('/store'), [, selected, key] = route().parts, name = selected || reply.data?.buckets[0]?.name
  return html`<${Page} title=${selected || 'Store'} parent=${selected && ['Store', '#/store']} reply=${reply} flush=${true} missingNote="Keys remain readable from other replicas">${store => !store.buckets.length && !selected ? html`<${EmptyState} title="No buckets yet" more=${html`<pre class="code">microos kv put carts ann '["book"]' --ttl 3600</pre>`}>A bucket appears with its first key.<//>` : html`<div class=${'pane ' + (selected ? 'picked' : '')}>
    <${PickList} label="Buckets" view="store" items=${store.buckets} selected=${name} />
    <div><${Replication} store=${store} /><${Bucket} key=${name} name=${name} selectedKey=${key} /></div></div>`}<//>`
}
