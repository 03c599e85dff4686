// Access: a permission check, the access rules and the accounts.
import { html, useState, useEffect, useApi, api, Page, EmptyState, StatusIcon } from './ui.js'

const MODES = { off: 'Rules are not used. Everything is allowed.', warn: 'Rules are tried out. Refusals are counted, but nothing is refused.', enforce: 'Rules are enforced.' }
const scopeText = scope => ({ '': 'everybody', '*': 'every account' })[scope] || html`scope <span class="mono">${scope}</span>`

function PermissionCheck({ accounts, onDecision }) {
  const [request, setRequest] = useState({ subject: accounts[0]?.name || '', resource: '' }), [decision, setDecision] = useState(null)
  useEffect(() => {
    const show = found => { setDecision(found); onDecision(found?.rule) }
    if (!request.resource) return show(null)
    const timer = setTimeout(() => api.send('POST', '/access/explain', request).then(response => show(response.data), error => show({ error })), 150)
    return () => clearTimeout(timer)
  }, [request])
  const set = name => e => setRequest({ ...request, [name]: e.target.value })
  return html`<section class="sec"><h2>Permission check</h2><form class="row wrap" onSubmit=${e => e.preventDefault()}>
      <span>May</span><select aria-label="Account" onChange=${set('subject')}><option value="">a caller without an account</option>${accounts.map(a => html`<option value=${a.name} selected=${a.name === request.subject}>${a.name}</option>`)}</select>
      <span>use</span><input class="mono" style="flex:1 1 12rem;max-width:22rem" data-find aria-label="Resource" placeholder="orders.place" value=${request.resource} onInput=${set('resource')} /><span>?</span></form>
      <p role="status" class="row" style="min-height:2.5rem;font-size:1rem">${decision && (decision.error ? html`<span class="soft">${decision.error.message}</span>` : html`<${StatusIcon} status=${decision.allowed ? 'ok' : 'dead'} /><span><b>${decision.allowed ? 'Allowed' : 'Denied'}:</b> ${decision.why}</span>`)}</p></section>`
}

export default function Access() {
  const [rule, setRule] = useState(null) // the rule that decides in the permission check
  return html`<${Page} title="Access" reply=${useApi('/access')}>${({ mode, accounts, rules }) => html`<div class="stack" style="gap:1.75rem">
    <p class="row"><${StatusIcon} status=${mode === 'enforce' ? 'ok' : 'warn'} /><b>${MODES[mode] || mode}</b></p>
    <${PermissionCheck} accounts=${accounts} onDecision=${setRule} />
    <section class="sec"><h2>Rules</h2>${rules.length ? html`<p class="dim" style="margin-bottom:.375rem">Rules are evaluated in this order. The first match decides.</p><table class="rules"><thead><tr><th class="n" style="width:2rem">#</th><th>Effect</th><th>Resource</th><th>For</th><th>Called by</th><th class="n">Priority</th></tr></thead><tbody>${rules.map(r => html`<tr class=${r.id === rule ? 'match ' + r.effect : ''}><td class="n dim">${r.id}</td><td class=${r.effect === 'deny' ? 'error strong' : 'strong'}>${r.effect}</td><td class="mono break">${r.resource}</td><td>${scopeText(r.scope)}</td><td class="mono">${r.source === '*' ? 'any service' : r.source}</td><td class="n">${r.priority}</td></tr>`)}</tbody></table>` : html`<${EmptyState} title="No rules yet" more=${html`<pre class="code">microos policy allow orders.place --scope orders:write</pre>`}>Rules decide which accounts and services may use an endpoint or data.<//>`}</section>
    <section class="sec"><h2>Accounts</h2>${accounts.length ? html`<table><thead><tr><th>Name</th><th class="mid">Type</th><th>Scopes</th><th class="n">Status</th></tr></thead><tbody>${accounts.map(a => html`<tr><td class="strong">${a.name}</td><td class="mid soft">${a.type}</td><td class="break">${a.scopes.join(', ') || html`<span class="dim">none</span>`}</td><td class="n">${a.disabled ? html`<span class="warn">disabled</span>` : 'active'}</td></tr>`)}</tbody></table>` : html`<${EmptyState} title="No accounts yet" more=${html`<pre class="code">microos account create ann --user --scope admin</pre>`}>Without accounts, this console only permits reading.<//>`}</section></div>`}<//>`
}
