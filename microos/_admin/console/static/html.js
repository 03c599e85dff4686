// The `html` template tag, and the safeguards that apply to everything that Preact renders.
import htm from "htm";
import { h, options } from "preact";
import { withTimeRange } from "./context.js";
import { printable } from "./format.js";

const template = htm.bind(h);
const unwrapped = new WeakMap();
const LINE_BREAK_IN_TEXT = /(?<![>\s])\s*\n\s*(?![<\s])/g;

// htm drops a line break next to a ${value}, so the formatter could join two words by wrapping a
// sentence. This tag keeps such a break as a space. As in JSX, a line break next to a tag is
// dropped, and a space in that position is written as ${" "}.
export function html(strings, ...values) {
  if (!unwrapped.has(strings)) {
    const parts = [...strings];
    parts[0] = parts[0].trimStart();
    parts.push(parts.pop().trimEnd());
    unwrapped.set(
      strings,
      parts.map((part) => part.replace(LINE_BREAK_IN_TEXT, " ")),
    );
  }
  return template(unwrapped.get(strings), ...values);
}

// Browsers ignore whitespace and control characters in the scheme of a URL.
const isScript = (url) => /^javascript:/i.test(String(url).replace(/[\0-\x20]/g, ""));

// Stored data is untrusted: it must not hide or reorder text, and a link must not run code.
// Links within the console carry the time range, so that it also applies in a new tab.
options.vnode = (vnode) => {
  if (typeof vnode.props === "string") vnode.props = printable(vnode.props);
  else if (vnode.type === "a" && isScript(vnode.props.href)) vnode.props.href = undefined;
  else if (vnode.type === "a" && String(vnode.props.href).startsWith("#/"))
    vnode.props.href = withTimeRange(vnode.props.href);
};

// When a live update moves the row that has the focus, Safari drops the focus and Chromium scrolls
// to the row's new position. Either would make readers lose their place, so both are undone.
function renderInPlace(render) {
  const focused = document.activeElement;
  const position = [scrollX, scrollY];
  const observer = new MutationObserver(() => {});
  observer.observe(document.body, { childList: true, subtree: true });
  render();
  const inserted = observer.takeRecords().flatMap((record) => [...record.addedNodes]);
  observer.disconnect();
  if (inserted.some((node) => node.contains(focused))) {
    focused.focus({ preventScroll: true });
    scrollTo(...position);
  }
}

options.debounceRendering = (render) => queueMicrotask(() => renderInPlace(render));
