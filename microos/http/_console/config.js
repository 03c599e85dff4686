// Config: the documents, and for one document the editor, review and history.
import { html, useState, useEffect, useRef, useApi, api, may, Page, PickList, EmptyState, ErrorMessage, Dialog, route, formatAge, formatTime, toText } from './ui.js'

// Compares two texts by line, with their longest common subsequence. Returns [['' | 'add' | 'del', line], …].
export function diff(before, after) {
  const a = before.split('\n'), b = after.split('\n'), lines = []
  const common = Array.from({ length: a.length + 1 }, () => Array(b.length + 1).fill(0)) // length of the subsequence from line i and j on
  for (let i = a.length - 1; i >= 0; i--) for (let j = b.length - 1; j >= 0; j--) common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1])
  let i = 0, j = 0
  while (i < a.length || j < b.length) {
    if (i < a.length && a[i] === b[j]) { lines.push(['', a[i++]]); j++ }
    else if (j >= b.length || (i < a.length && common[i + 1][j] >= common[i][j + 1])) lines.push(['del', a[i++]])
    else lines.push(['add', b[j++]])
  }
  return lines
}
const Diff = ({ before, after }) => html`<div class="diff" role="group" aria-label="Diff">${diff(before, after).map(([kind, line]) => html`<div class=${kind}><span aria-hidden="true">${{ add: '+ ', del: '- ' }[kind] || '  '}</span>${kind && html`<span class="sr">${kind === 'add' ? 'added: ' : 'removed: '}</span>`}${line}</div>`)}</div>`

function Document({ name, onSaved }) {
  const path = '/config/' + encodeURIComponent(name), reply = useApi(path), doc = reply.data, canWrite = may('config:write')
  const [text, setText] = useState(null) // the draft, or null without changes
  const [base, setBase] = useState(null) // the document that the draft is based on
  const [reviewing, setReviewing] = useState(false), [reason, setReason] = useState(''), reasonInput = useRef()
  const [errors, setErrors] = useState(null) // what the running programs refuse in the draft; null: not known yet
  const [saveError, setSaveError] = useState(null), [savedVersion, setSavedVersion] = useState(null)
  const [shown, setShown] = useState(null) // the index of the history entry in the diff dialog
  const current = doc && toText(doc.value), draft = text ?? current, changed = doc && draft !== current
  let value, syntaxError = null
  try { value = draft && JSON.parse(draft) } catch (error) { syntaxError = error.message.replace(/^JSON\.parse: |in JSON.*/g, '') }
  useEffect(() => {
    setErrors(null)
    if (!changed || syntaxError) return
    let active = true
    const timer = setTimeout(() => api.send('POST', path + '/validate', { value }).then(response => active && setErrors(response.data.errors), error => active && setErrors([{ path: name, message: error.message }])), 200)
    return () => { active = false; clearTimeout(timer) }
  }, [draft, doc?.version])
  useEffect(() => { if (reviewing) reasonInput.current?.focus() }, [reviewing])
  if (!doc) return reply.error ? html`<div><${EmptyState} title="Document not found">${reply.error.message}<//></div><aside />` : html`<div /><aside />`

  const conflict = changed && base && base.version !== doc.version, lineCount = draft.split('\n').length
  const discard = () => { setText(null); setReviewing(false) }
  const save = () => {
    setSaveError(null)
    api.send('PUT', path, { value, if_version: base.version, reason }).then(response => {
      setSavedVersion(response.data.version); setReason(''); discard(); reply.retry(); onSaved()
    }, setSaveError)
  }
  const rollBack = entry => { setBase(doc); setText(toText(entry.value)); setReason(`Roll back to version ${entry.version}`); setShown(null); setReviewing(true) }
  const onInput = e => { if (text == null) setBase(doc); setText(e.target.value); setSavedVersion(null) }

  const validation = syntaxError ? html`<span class="error">Invalid JSON: ${syntaxError}</span>`
    : errors?.length ? errors.map(e => html`<div class="error"><span class="mono">${e.path}</span> ${e.message}</div>`)
    : changed ? errors ? 'All running programs accept the value.' : 'Checking…' : canWrite ? 'The value is validated as you type.' : 'To change the value, log in with an account that has the scope config:write.'
  const editor = () => html`<div><div class="edit"><div aria-hidden="true">${Array.from({ length: lineCount }, (_, i) => i + 1).join('\n')}</div><textarea aria-label=${'Value of ' + name} aria-invalid=${!!(syntaxError || errors?.length)} spellcheck="false" readonly=${!canWrite} rows=${Math.max(8, lineCount)} value=${draft} onInput=${onInput} /></div>
      <div class="row between" style="min-height:2.75rem;margin-top:.5rem;align-items:start"><div aria-live="polite" class="soft">${validation}</div>
        <div class="row fix">${changed && html`<button class="btn plain" onClick=${discard}>Discard</button>`}${canWrite && html`<button class="btn primary" disabled=${!changed || !!syntaxError || errors?.length !== 0} onClick=${() => setReviewing(true)}>Review</button>`}</div></div></div>`
  const review = () => html`<div class="stack"><p>All services that use <b>${name}</b> apply this change immediately.</p><${Diff} before=${current} after=${draft} /><label class="f"><span>Reason for the change. The history shows it.</span><input ref=${reasonInput} value=${reason} onInput=${e => setReason(e.target.value)} /></label>${saveError && html`<${ErrorMessage} error=${saveError} />`}
      <div class="row" style="justify-content:flex-end"><button class="btn" onClick=${() => setReviewing(false)}>Back to editor</button><button class="btn primary" disabled=${!reason.trim() || base.version !== doc.version} onClick=${save}>Save version ${doc.version + 1}</button></div></div>`
  const latest = doc.history[0], entry = doc.history[shown], previous = doc.history[shown + 1]

  return html`<div class="stack" style="gap:1rem"><div class="row between wrap"><span><b>Version ${doc.version}</b> ${latest && html`<span class="soft">by ${latest.author}, ${formatAge(latest.time)}</span>`}</span></div>
    ${'effective' in doc && html`<details class="note"><summary>This node also uses values of files, the environment or overrides.</summary><pre class="code wrap">${toText(doc.effective)}</pre></details>`}
    ${savedVersion && html`<div class="note accent" role="status"><b>Version ${savedVersion} is committed.</b> All nodes receive it.</div>`}
    ${conflict && html`<div class="note warn row between wrap" role="alert"><span><b>${latest?.author} saved version ${doc.version} while you were editing.</b> Reason: ${latest?.reason || 'none given'}. Your version would overwrite it.</span><span class="row gap"><button class="link" onClick=${() => setShown(0)}>Show diff</button><button class="link" onClick=${() => setBase(doc)}>Overwrite</button><button class="link" onClick=${discard}>Discard my changes</button></span></div>`}
    ${reviewing ? review() : editor()}
    </div>
    <aside aria-label="History"><h2 style="margin-bottom:.75rem">History</h2><ol class="hist">${doc.history.map((h, i) => html`<li><div class="row between"><span class="strong">Version ${h.version}</span><span class="dim">${formatAge(h.time)}</span></div><span class="soft">${h.reason || 'No reason given'}</span><span class="dim">${h.author}</span>
      <span class="row gap" style="margin-top:.125rem">${doc.history[i + 1] && html`<button class="link" onClick=${() => setShown(i)}>Show diff</button>`}${i > 0 && canWrite && html`<button class="link" onClick=${() => rollBack(h)}>Roll back</button>`}</span></li>`)}</ol></aside>
    ${entry && previous && html`<${Dialog} label="Diff" onClose=${() => setShown(null)}><div class="stack" style="padding:1.25rem"><h2>Version ${entry.version}, by ${entry.author} at ${formatTime(entry.time)}</h2><${Diff} before=${toText(previous.value)} after=${toText(entry.value)} /><div class="row" style="justify-content:flex-end"><button class="btn" onClick=${e => e.target.closest('dialog').close()}>Close</button>${canWrite && html`<button class="btn primary" onClick=${() => rollBack(previous)}>Roll back to version ${previous.version}</button>`}</div></div><//>`}`
}

export default function Config() {
  const reply = useApi('/config'), selected = route().parts[1], name = selected || reply.data?.[0]?.name, [filter, setFilter] = useState('')
  return html`<${Page} title=${selected || 'Config'} parent=${selected && ['Config', '#/config']} reply=${reply} flush=${true}>${documents => {
    if (!documents.length) return html`<${EmptyState} title="No config documents yet" more=${html`<pre class="code">microos config set orders.limits '{"per_minute": 600}'</pre>`}>Code, the command line and this console edit the same documents.<//>`
    return html`<div class=${'pane three ' + (selected ? 'picked' : '')}><${PickList} label="Documents" view="config" selected=${name} items=${documents.filter(d => d.name.includes(filter))} after=${d => d.time && Date.now() - d.time < 36e5 && html`<span class="tag accent">${formatAge(d.time).replace(' ago', '')}</span>`}>
      <input data-find type="search" aria-label="Filter documents" placeholder="Filter" style="width:100%;margin-bottom:.375rem" value=${filter} onInput=${e => setFilter(e.target.value)} /><//>
      <${Document} key=${name} name=${name} onSaved=${reply.retry} /></div>` }}<//>`
}
