// A small view library: HTML templates, components with hooks, and minimal DOM updates.
//   const Counter = ({ label }) => {
//     const [count, setCount] = useState(0)
//     return html`<button onClick=${() => setCount(count + 1)}>${label}: ${count}</button>`
//   }
//   render(html`<${Counter} label="Clicks" />`, document.body)
// A template creates virtual nodes. The first render creates a DOM node for each of them. Later renders compare
// the new virtual nodes with the previous ones and change the DOM where they differ.

// --- Templates
// Only a template creates a VNode. Data from the server is never an instance of it and is always shown as text.
class VNode {
  constructor(type, props, children) {
    Object.assign(this, { type, props, children, key: props.key ?? null }) // type: tag name, component, TEXT or LIST
  }
}
const TEXT = Symbol('text'), LIST = Symbol('list')
const SLOT = '\u0001' // stands for a ${value} in the template's source
const TAG = /<((?:"[^"]*"|[^">])*)>/g
const ATTRIBUTE = /(\.\.\.)\u0001|([^\s=/]+)(?:=(?:(\u0001)|"([^"]*)"))?/g
const templates = new WeakMap() // each template is parsed once

// Parses the source into texts and elements. A number is the index of a ${value}.
function parse(strings) {
  const source = strings.join(SLOT), root = { children: [] }, open = [root]
  let slot = 0, end = 0
  const add = child => open.at(-1).children.push(child)
  const addText = text => text.split(SLOT).forEach((part, i) => {
    if (i > 0) add(slot++)
    // White space with a line break, at either end of a text, is source formatting.
    part = part.replace(/^\s+|\s+$/g, space => space.includes('\n') ? '' : space)
    if (part) add(part)
  })
  for (const { 0: tag, 1: body, index } of source.matchAll(TAG)) {
    addText(source.slice(end, index))
    end = index + tag.length
    if (body[0] === '/') { // </div>, or <//> for a component
      const { type } = open.pop()
      if (typeof type === 'string' && body !== '/' + type) throw new Error(`<${type}> is closed by ${tag}`)
      continue
    }
    const [name] = body.match(/^[^\s/]+/), element = { type: name === SLOT ? slot++ : name, props: [], children: [] }
    for (const [, spread, key, value, text = true] of body.slice(name.length).matchAll(ATTRIBUTE)) {
      if (String(text).includes(SLOT)) throw new Error(`${key} needs either "text" or \${value}, not a mixture`)
      element.props.push([spread || key, spread || value ? slot++ : text])
    }
    add(element)
    if (!body.endsWith('/')) open.push(element)
  }
  addText(source.slice(end))
  if (open.length > 1) throw new Error(`<${open.at(-1).type}> is not closed`)
  return root.children
}

function fill(item, values) {
  if (typeof item === 'number') return values[item]
  if (typeof item === 'string') return item
  const type = typeof item.type === 'number' ? values[item.type] : item.type, props = {}
  for (const [name, value] of item.props) {
    if (name === '...') Object.assign(props, values[value])
    else props[name] = typeof value === 'number' ? values[value] : value
  }
  const children = item.children.map(child => fill(child, values))
  if (typeof type === 'function' && children.length) props.children = children.length > 1 ? children : children[0]
  return new VNode(type, props, children)
}

export function html(strings, ...values) {
  if (!templates.has(strings)) templates.set(strings, parse(strings))
  const nodes = templates.get(strings).map(item => fill(item, values))
  return nodes.length > 1 ? nodes : nodes[0]
}

// Characters that have no picture, or change the direction of the text after them, become visible.
const INVISIBLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2066-\u2069]/g
export const printable = text => text.replace(INVISIBLE, c => '\\u' + c.charCodeAt(0).toString(16).padStart(4, '0'))

// null, undefined and booleans become an empty text. It keeps the position of a conditional child.
function toVNode(value) {
  if (value instanceof VNode) return value
  if (Array.isArray(value)) return new VNode(LIST, {}, value.length ? value : [null])
  return new VNode(TEXT, {}, value == null || typeof value === 'boolean' ? '' : printable(String(value)))
}

// --- DOM updates
// An instance is a mounted VNode: { id, vnode, children: instance[], dom?, hooks? }.
// Only elements and texts have a `dom`. Components and lists consist of the DOM nodes of their children.
const firstDom = instance => instance.dom || firstDom(instance.children[0])
const lastDom = instance => instance.dom || lastDom(instance.children.at(-1))
const allDom = instance => instance.dom ? [instance.dom] : instance.children.flatMap(allDom)
let created = 0

// Mounts or updates one instance. New DOM nodes are inserted into `parent` before `next`.
function patch(instance, vnode, parent, next) {
  const { type, props, children } = vnode, old = instance.vnode?.props || {}, isNew = !instance.vnode
  instance.vnode = vnode
  if (type === TEXT) {
    if (isNew) instance.dom = parent.insertBefore(document.createTextNode(children), next)
    else if (instance.dom.data !== children) instance.dom.data = children
  } else if (type === LIST) {
    instance.children = patchChildren(instance.children, children, parent, next)
  } else if (typeof type === 'function') {
    dirty.delete(instance)
    instance.hooks ||= []
    current = instance
    hookIndex = 0
    instance.children = patchChildren(instance.children, [type(props)], parent, next)
    for (const hook of instance.hooks) if (hook.effect) hook.queue.push(hook) // after those of the children
  } else {
    // The children of <svg> take over its namespace.
    const dom = instance.dom ||= document.createElementNS(type === 'svg' ? 'http://www.w3.org/2000/svg' : parent.namespaceURI, type)
    for (const name in old) if (!(name in props)) setAttribute(dom, name, null)
    for (const name in props) if (props[name] !== old[name]) setAttribute(dom, name, props[name])
    instance.children = patchChildren(instance.children, children, dom, null)
    // The user can change these properties, so the DOM is compared. A <select> needs its options first.
    for (const name in props) if (isFormState(dom, name)) {
      const value = name === 'value' ? String(props.value ?? '') : !!props[name]
      if (dom[name] !== value) dom[name] = value
    }
    if (props.ref) props.ref.current = dom
    if (isNew) parent.insertBefore(dom, next)
  }
  return instance
}

// Updates a list of siblings. Children match by key, or by position if they have no key.
function patchChildren(instances, values, parent, next) {
  const vnodes = values.map(toVNode)
  let byKey
  const claim = (instance, { type, key }) =>
    instance && !instance.claimed && instance.vnode.type === type && instance.vnode.key === key && (instance.claimed = true) ? instance : null
  const matches = vnodes.map((vnode, i) => {
    const match = claim(instances[i], vnode)
    if (match || vnode.key === null) return match
    byKey ||= new Map(instances.map(instance => [instance.vnode.key, instance]))
    return claim(byKey.get(vnode.key), vnode)
  })
  const kept = instances.find(instance => instance.claimed)
  let cursor = kept ? firstDom(kept) : next // the DOM node that is now at the next position
  for (const instance of instances) {
    if (!instance.claimed) {
      cleanUp(instance)
      allDom(instance).forEach(node => node.remove())
    }
    instance.claimed = false
  }
  return vnodes.map((vnode, i) => {
    const match = matches[i]
    if (!match) return patch({ id: ++created, children: [] }, vnode, parent, cursor)
    const nodes = firstDom(match) === cursor ? [] : allDom(match) // to be moved
    // Moving an element takes the focus away. The focused element stays, and the nodes before it move to the end.
    if (nodes.some(node => node.contains(document.activeElement))) {
      while (cursor !== nodes[0]) {
        const following = cursor.nextSibling
        parent.insertBefore(cursor, next)
        cursor = following
      }
    } else nodes.forEach(node => parent.insertBefore(node, cursor))
    if (match.vnode !== vnode) patch(match, vnode, parent, lastDom(match).nextSibling)
    cursor = lastDom(match).nextSibling
    return match
  })
}

// Cleanup functions run from the outer to the inner components. The DOM nodes are still in place.
function cleanUp(instance) {
  instance.unmounted = true
  for (const hook of instance.hooks || []) {
    hook.effect = null
    hook.cleanup?.()
  }
  if (instance.vnode.props.ref && instance.dom) instance.vnode.props.ref.current = null
  instance.children.forEach(cleanUp)
}

const isFormState = (dom, name) => name === 'checked' || name === 'selected' || (name === 'value' && dom.localName !== 'option')
const isScript = url => /^javascript:/i.test(String(url).replace(/[\0-\x20]/g, ''))
const LISTENERS = Symbol('listeners')

function setAttribute(dom, name, value) {
  const isAria = name.startsWith('aria-') // false is a value there
  if (name === 'key' || name === 'ref' || isFormState(dom, name)) return
  if (name.startsWith('on')) {
    const type = name.slice(2).toLowerCase(), listeners = dom[LISTENERS] ||= { handleEvent(event) { this[event.type]?.(event) } }
    if (!(type in listeners)) dom.addEventListener(type, listeners)
    listeners[type] = value || null
  } else if (name === 'style') dom.style.cssText = value || '' // the content security policy blocks style attributes
  else if (value == null || (value === false && !isAria) || (name === 'href' && isScript(value))) dom.removeAttribute(name)
  else dom.setAttribute(name, value === true && !isAria ? '' : value)
}

// --- Components and hooks
let current, hookIndex // the component that is rendering, and the index of its next hook
// Hooks are identified by their order. A component must call the same hooks in every render.
const nextHook = create => current.hooks[hookIndex++] ||= create()
const changed = (old, deps) => !old || !deps || deps.some((value, i) => !Object.is(value, old[i]))

export function useState(initial) {
  const instance = current, hook = nextHook(() => ({
    value: typeof initial === 'function' ? initial() : initial,
    set(next) {
      const value = typeof next === 'function' ? next(hook.value) : next
      if (Object.is(value, hook.value)) return
      hook.value = value
      dirty.add(instance)
      if (!scheduled) queueMicrotask(update) // all changes of one event lead to one update
      scheduled = true
    },
  }))
  return [hook.value, hook.set]
}

export function useMemo(compute, deps) {
  const hook = nextHook(() => ({}))
  if (changed(hook.deps, deps)) Object.assign(hook, { value: compute(), deps })
  return hook.value
}
export const useRef = initial => useMemo(() => ({ current: initial }), [])

const effectHook = queue => (effect, deps) => {
  const hook = nextHook(() => ({ queue }))
  if (changed(hook.deps, deps)) Object.assign(hook, { effect, deps })
}
const layoutEffects = [], effects = []
export const useLayoutEffect = effectHook(layoutEffects) // runs before the browser paints
export const useEffect = effectHook(effects) // runs in a later task

// Runs the cleanup functions of all previous effects, then the new effects.
function runEffects(queue) {
  const hooks = queue.splice(0).filter(hook => hook.effect) // an unmounted component has none
  for (const hook of hooks) hook.cleanup?.()
  for (const hook of hooks) {
    const cleanup = hook.effect()
    hook.cleanup = typeof cleanup === 'function' ? cleanup : null
    hook.effect = null
  }
}

// --- Rendering
const dirty = new Set() // components with changed state
let scheduled = false

function update() {
  scheduled = false
  runEffects(effects) // those of the previous render come first
  // A parent has a lower id than its children. It renders first and may render or unmount them.
  for (const instance of [...dirty].sort((a, b) => a.id - b.id)) {
    if (dirty.delete(instance) && !instance.unmounted) patch(instance, instance.vnode, firstDom(instance).parentNode, lastDom(instance).nextSibling)
  }
  finish()
}

function finish() {
  runEffects(layoutEffects)
  if (effects.length) setTimeout(runEffects, 0, effects)
}

// Replaces the content of `container`. State changes update the page from then on.
export function render(vnode, container) {
  container.replaceChildren()
  patchChildren([], [vnode], container, null)
  finish()
}
