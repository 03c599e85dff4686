// Keyboard shortcuts, and the dialog that lists them.
import { useLayoutEffect } from "preact/hooks";
import { navigate } from "./context.js";
import { html } from "./html.js";
import { PAGES, toggleTheme } from "./navigation.js";
import { Dialog } from "./widgets.js";

const TEXT_CONTROLS = "input:not([type=checkbox], [type=range]), textarea, select";
const PREFIX_TIMEOUT_MS = 900;

function focusRow(step) {
  const rows = [...document.querySelectorAll("main .cover")];
  const index = rows.indexOf(document.activeElement) + step;
  rows[Math.max(0, Math.min(rows.length - 1, index))]?.focus();
}

function focusSearch(event) {
  const input = document.querySelector("[data-find]");
  if (!input) return;
  event.preventDefault();
  input.focus();
}

export function useShortcuts(openDialog) {
  useLayoutEffect(() => {
    let prefixTime = -Infinity; // When "g" was pressed.
    const onKeyDown = (event) => {
      const { key, ctrlKey, metaKey, altKey, target, timeStamp } = event;
      if ((ctrlKey || metaKey) && key === "k") {
        event.preventDefault();
        openDialog("palette");
        return;
      }
      if (ctrlKey || metaKey || altKey) return;
      if (target.matches?.(TEXT_CONTROLS) || document.querySelector("dialog[open]")) return;
      const page =
        timeStamp - prefixTime < PREFIX_TIMEOUT_MS && PAGES.find((each) => each.key === key);
      prefixTime = -Infinity;
      if (page) {
        event.preventDefault();
        navigate(`#/${page.id}`);
      } else if (key === "g") prefixTime = timeStamp;
      else if (key === "?") openDialog("shortcuts");
      else if (key === "i") toggleTheme();
      else if (key === "/") focusSearch(event);
      else if (key === "j") focusRow(1);
      else if (key === "k") focusRow(-1);
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, [openDialog]);
}

const SHORTCUTS = [
  ["Ctrl K", "Open the command palette"],
  ["/", "Focus the filter"],
  ["j  k", "Next and previous row"],
  ["Enter", "Open the row"],
  ["g, then a letter", PAGES.map(({ key, label }) => `${key} ${label}`).join(", ")],
  ["i", "Toggle theme"],
  ["Esc", "Close the dialog"],
];

export function ShortcutsDialog({ onClose }) {
  const rows = SHORTCUTS.map(
    ([keys, effect]) => html`
      <dt><kbd>${keys}</kbd></dt>
      <dd>${effect}</dd>
    `,
  );
  return html`
    <${Dialog} label="Keyboard shortcuts" onClose=${onClose}>
      <div style="padding:1.25rem;display:grid;gap:.75rem">
        <h2>Keyboard shortcuts</h2>
        <dl class="kv">${rows}</dl>
      </div>
    <//>
  `;
}
