// The application shell: navigation, command palette, keyboard shortcuts. It loads each view on first use.
import { html, render, useState, useEffect, useRef, useApi, clusterInfo, followChanges, route, navigate, Dialog, EmptyState, StatusIcon, api } from './ui.js'

// [id, label, shortcut after g]
const GROUPS = [
  [['overview', 'Overview', 'o'], ['services', 'Services', 's'], ['nodes', 'Nodes', 'n']],
  [['traces', 'Traces', 't'], ['logs', 'Logs', 'l'], ['events', 'Events', 'e'], ['metrics', 'Metrics', 'm']],
  [['config', 'Config', 'c'], ['locks', 'Locks', 'k'], ['store', 'Store', 'd'], ['databases', 'Databases', 'b'], ['access', 'Access', 'a']],
]
const VIEWS = GROUPS.flat(), TABS = ['overview', 'services', 'traces', 'logs'] // the tabs of the phone layout
const loadedViews = {}

function toggleTheme() {
  const { dataset } = document.documentElement, isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches, theme = isDark ? 'light' : 'dark'
  dataset.theme = theme
  localStorage.setItem('microos.theme', theme)
}

// The logo shows the cluster: one segment per node, coloured by its state.
function Logo({ nodes, size = 26 }) {
  const svg = content => html`<svg width=${size} height=${size} viewBox="0 0 20 20" aria-hidden="true">${content}</svg>`
  if (nodes.length === 1) return svg(html`<circle cx="10" cy="10" r="7.5" fill="none" stroke-width="4" stroke="var(--accent)" />`)
  const count = Math.min(nodes.length || 9, 48), step = 2 * Math.PI / count, gap = Math.min(.22, step * .3)
  const point = angle => `${(10 + 7.5 * Math.sin(angle)).toFixed(2)} ${(10 - 7.5 * Math.cos(angle)).toFixed(2)}`
  const color = node => !node ? 'var(--line)' : node.state === 'alive' ? 'var(--accent)' : node.state === 'suspect' ? 'var(--warn-mark)' : 'var(--error-mark)'
  return svg(Array.from({ length: count }, (_, i) => html`<path fill="none" stroke-width="4" stroke=${color(nodes[i])}
    d=${`M${point(i * step + gap / 2)}A7.5 7.5 0 ${step - gap > Math.PI ? 1 : 0} 1 ${point((i + 1) * step - gap / 2)}`} />`))
}

// Asks for a token, or opens the login page of the cluster.
function Login({ fault }) {
  const [token, setToken] = useState(''), [error, setError] = useState(fault)
  const onSubmit = event => {
    event.preventDefault()
    api.setLogin({ token: token.trim().replace(/.*#token=/, '') })
    location.reload()
  }
  return html`<main class="login" id="main"><form class="stack" onSubmit=${onSubmit}>
    <h1>Open the console of this cluster</h1>
    ${error && html`<div class="note error" role="alert">${error}</div>`}
    <p class="soft">This command prints the address of the console with its token:</p><pre class="code">microos console</pre>
    <label class="f"><span>Address or token</span><input class="mono" type="password" autocomplete="off" required value=${token} onInput=${e => setToken(e.target.value)} /></label>
    <div class="row"><button class="btn primary">Open</button>${window.isSecureContext && html`<button type="button" class="btn" onClick=${() => api.openLoginPage().catch(e => setError(e.message))}>Log in with an account</button>`}</div>
    <p class="dim">The token of the node only permits reading. To make changes, log in with an account.</p></form></main>`
}

function CommandPalette({ onClose }) {
  const [text, setText] = useState(''), [selected, setSelected] = useState(0), [resources, setResources] = useState([]), list = useRef()
  useEffect(() => {
    const load = path => api.get(path).catch(() => ({ data: [] }))
    const items = (data, kind, view) => data.map(x => [x.name, kind, `#/${view}/${encodeURIComponent(x.name)}`])
    Promise.all(['/services', '/nodes', '/config', '/store', '/databases'].map(load)).then(([services, nodes, config, store, databases]) => setResources([
      ...items(services.data, 'service', 'services'), ...items(nodes.data, 'node', 'nodes'),
      ...items(config.data, 'config', 'config'), ...items(store.data.buckets || [], 'bucket', 'store'), ...items(databases.data, 'database', 'databases')]))
  }, [])
  // [label, kind, address or function]
  const commands = [...VIEWS.map(([id, label, key]) => [label, 'view · g ' + key, '#/' + id]),
    ['Failed traces', 'search', '#/traces?errors=1'], ['Error logs', 'search', '#/logs?level=error'], ...resources,
    ['Toggle theme', 'shortcut i', toggleTheme]]
  const words = text.toLowerCase().split(/\s+/).filter(Boolean)
  const matches = commands.filter(([label, kind]) => words.every(word => (label + ' ' + kind).toLowerCase().includes(word))).slice(0, 40)
  if (/^[0-9a-f]{8,}$/.test(text)) matches.unshift(['Trace ' + text, 'open', '#/traces/' + text])
  const run = match => {
    if (!match) return
    onClose()
    if (typeof match[2] === 'function') match[2]()
    else navigate(match[2])
  }
  const onKeyDown = e => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[e.key]
    if (step) { e.preventDefault(); setSelected(i => (i + step + matches.length) % matches.length) }
    else if (e.key === 'Enter') { e.preventDefault(); run(matches[selected]) }
  }
  useEffect(() => { list.current?.children[selected]?.scrollIntoView({ block: 'nearest' }) }, [selected])
  return html`<${Dialog} kind="palette" label="Command palette" onClose=${onClose}>
    <input role="combobox" aria-expanded="true" aria-controls="matches" aria-activedescendant=${'match' + selected} aria-label="Command palette" autofocus placeholder="Search views, services, nodes, config, trace IDs…" value=${text} onInput=${e => { setText(e.target.value); setSelected(0) }} onKeyDown=${onKeyDown} />
    <ul id="matches" role="listbox" ref=${list}>${matches.map((match, i) => html`<li id=${'match' + i} role="option" aria-selected=${i === selected} onPointerMove=${() => setSelected(i)} onClick=${() => run(match)}><span class="truncate">${match[0]}</span><span>${match[1]}</span></li>`)}
    ${!matches.length && html`<li class="dim">No results. Enter a trace ID to open the trace.</li>`}</ul><//>`
}

const SHORTCUTS = [['Ctrl K', 'Open the command palette'], ['/', 'Focus the filter'], ['j  k', 'Next and previous row'], ['Enter', 'Open the row'], ['g, then a letter', VIEWS.map(([, label, key]) => `${key} ${label}`).join(', ')], ['i', 'Toggle theme'], ['Esc', 'Close the dialog']]
const ShortcutsDialog = ({ onClose }) => html`<${Dialog} label="Keyboard shortcuts" onClose=${onClose}><div style="padding:1.25rem;display:grid;gap:.75rem"><h2>Keyboard shortcuts</h2><dl class="kv">
  ${SHORTCUTS.map(([key, label]) => html`<dt><kbd>${key}</kbd></dt><dd>${label}</dd>`)}</dl></div><//>`

// The files of a view cannot be loaded: the node has stopped, or runs another version now.
const Outdated = () => html`<div class="body"><${EmptyState} title="This view cannot be loaded" more=${html`<button class="btn primary" onClick=${() => location.reload()}>Load the page again</button>`}>The node does not respond, or it has been updated.<//></div>`

function App() {
  const [, refresh] = useState(0), [dialog, setDialog] = useState(null), [menuOpen, setMenuOpen] = useState(false)
  const { parts: [name = 'overview'] } = route(), view = VIEWS.some(v => v[0] === name) ? name : 'overview'
  const { data: info } = useApi('/cluster'), alerts = info?.alerts || {}
  useEffect(() => { if (info) clusterInfo.set(info) }, [info])
  useEffect(() => {
    const onHashChange = () => { refresh(n => n + 1); setMenuOpen(false) }
    let prefixTime = 0 // when g was pressed
    const onKeyDown = e => {
      if ((e.ctrlKey || e.metaKey) && e.key === 'k') { e.preventDefault(); return setDialog('palette') }
      if (e.ctrlKey || e.metaKey || e.altKey || e.target.matches?.('input:not([type=checkbox], [type=range]), textarea, select') || document.querySelector('dialog[open]')) return
      const target = e.timeStamp - prefixTime < 900 && VIEWS.find(v => v[2] === e.key)
      prefixTime = 0
      if (target) { e.preventDefault(); return navigate('#/' + target[0]) }
      if (e.key === 'g') prefixTime = e.timeStamp
      else if (e.key === '?') setDialog('shortcuts')
      else if (e.key === 'i') toggleTheme()
      else if (e.key === '/') {
        const filter = document.querySelector('[data-find]')
        if (filter) { e.preventDefault(); filter.focus() }
      } else if (e.key === 'j' || e.key === 'k') {
        const rows = [...document.querySelectorAll('main .cover')], i = rows.indexOf(document.activeElement) + (e.key === 'j' ? 1 : -1)
        rows[Math.max(0, Math.min(rows.length - 1, i))]?.focus()
      }
    }
    addEventListener('hashchange', onHashChange)
    addEventListener('keydown', onKeyDown)
    return () => { removeEventListener('hashchange', onHashChange); removeEventListener('keydown', onKeyDown) }
  }, [])
  useEffect(() => {
    if (!loadedViews[view]) import(`./${view}.js`).then(module => module.default, () => Outdated).then(View => { loadedViews[view] = View; refresh(n => n + 1) })
    scrollTo(0, 0)
  }, [view])
  const View = loadedViews[view]
  const link = ([id, label]) => html`<li><a href=${'#/' + id} aria-current=${id === view ? 'page' : undefined}>${label}${alerts[id] > 0 && html`<span class="row" style="gap:.25rem"><${StatusIcon} status=${id === 'services' ? 'error' : 'warn'} /><span class="sr">${alerts[id]} alerts</span></span>`}</a></li>`
  return html`
    <a class="skip" href="#main" onClick=${e => { e.preventDefault(); document.querySelector('main').focus() }}>Skip to content</a>
    <nav class=${'rail ' + (menuOpen ? 'open' : '')} aria-label="Views">
      <div class="brand"><${Logo} nodes=${info?.nodes || []} /><span class="truncate">${info?.name || 'microos'}<small>${!info ? 'connecting…' : info.nodes.length === 1 ? '1 node' : info.nodes.length + ' nodes'}</small></span></div>
      <button class="find" onClick=${() => setDialog('palette')}>Go to…<kbd>Ctrl K</kbd></button>
      ${GROUPS.map(group => html`<ul>${group.map(link)}</ul>`)}
      <footer><span class="truncate">${info ? `${info.user.account || 'read-only'} · microos ${info.version}` : ' '}</span><span class="row between"><button class="link" onClick=${toggleTheme}>Toggle theme</button><button class="link" onClick=${() => setDialog('shortcuts')}>Shortcuts</button></span><button class="link" onClick=${() => { api.setLogin(null); location.reload() }}>${info?.user.account ? 'Log out' : 'Log in'}</button></footer>
    </nav>
    <main id="main" tabindex="-1">${View ? html`<${View} key=${view} />` : html`<header class="head" />`}</main>
    <nav class="tabs-bottom" aria-label="Main views">${TABS.map(id => html`<a href=${'#/' + id} aria-current=${id === view && !menuOpen ? 'page' : undefined}>${VIEWS.find(v => v[0] === id)[1]}</a>`)}<button aria-expanded=${menuOpen} aria-current=${menuOpen || !TABS.includes(view) ? 'true' : undefined} onClick=${() => setMenuOpen(!menuOpen)}>More</button></nav>
    ${dialog === 'palette' && html`<${CommandPalette} onClose=${() => setDialog(null)} />`}${dialog === 'shortcuts' && html`<${ShortcutsDialog} onClose=${() => setDialog(null)} />`}`
}

const page = document.getElementById('app'), fault = await api.finishLogin()
if (fault || !api.hasLogin()) render(html`<${Login} fault=${fault} />`, page)
else {
  render(html`<${App} />`, page)
  followChanges()
}
