// Small components that several pages share.
import { useLayoutEffect, useRef } from "preact/hooks";
import { setTimeRange, TIME_RANGES, useTimeRange } from "./context.js";
import { html } from "./html.js";

const TRIANGLE = html`
  <path
    d="M6 1.8L11 10.4H1z"
    fill="none"
    stroke="var(--warn-mark)"
    stroke-width="1.8"
    stroke-linejoin="round"
  />
`;
const CHECK_MARK = html`
  <path d="M2.5 6.5l2.5 2.5 4.5-5.5" fill="none" stroke="var(--accent)" stroke-width="2" />
`;
const CROSS = html`
  <path d="M2.5 2.5l7 7m0-7l-7 7" stroke="var(--error-mark)" stroke-width="2.2" />
`;

// Each status has its own shape, so that color is never the only cue.
const ICONS = {
  alive: [
    "alive",
    html`
      <circle cx="6" cy="6" r="3" fill="var(--accent-2)" />
    `,
  ],
  ok: ["healthy", CHECK_MARK],
  suspect: ["suspect", TRIANGLE],
  warn: ["warning", TRIANGLE],
  dead: ["dead", CROSS],
  error: [
    "error",
    html`
      <path d="M6 0l6 6-6 6-6-6z" fill="var(--error-mark)" />
    `,
  ],
  left: [
    "left",
    html`
      <path d="M2 6h8" stroke="var(--ink-3)" stroke-width="2" />
    `,
  ],
};

// The details and the remedy of an alert. Commands in them are enclosed in backticks.
export function AlertText({ text, advice }) {
  // Browsers would break a command between the hyphens of an option.
  const renderWord = (word) => html`
    <span class=${word.startsWith("-") ? "nowrap" : ""}>${word}</span>
  `;
  const renderPart = (part, i) =>
    i % 2
      ? html`
          <code>${part.split(/( )/).map(renderWord)}</code>
        `
      : html`
          <span>${part}</span>
        `;
  return [text, advice].filter(Boolean).join(" ").split("`").map(renderPart);
}

export function StatusIcon({ status }) {
  const [label, shape] = ICONS[status] ?? ["", null];
  return html`
    <svg class="icon" viewBox="0 0 12 12" role="img" aria-label=${label}>${shape}</svg>
  `;
}

export function NodeLink({ name }) {
  return html`
    <a class="link" href="#/nodes/${name}">${name}</a>
  `;
}

export const None = () => html`
  <span class="dim">none</span>
`;

// `example` is a command or code sample that would create the missing data.
export function EmptyState({ title, example, action, children }) {
  return html`
    <div class="empty">
      <h2>${title}</h2>
      <p>${children}</p>
      ${
        example &&
        html`
          <pre class="code">${example}</pre>
        `
      }
      ${action}
    </div>
  `;
}

// The list on the left of a page. `badge` renders what follows the name of an item.
export function PickList({ label, page, items, selected, badge, query = "", children }) {
  const renderItem = (item) => html`
    <li key=${item.name}>
      <a
        href="#/${page}/${encodeURIComponent(item.name)}${query}"
        aria-current=${item.name === selected ? "true" : undefined}
      >
        <span class="truncate">${item.name}</span>
        ${badge?.(item)}
      </a>
    </li>
  `;
  return html`
    <aside class="pick" aria-label=${label}>
      ${children}
      <ul>
        ${items.map(renderItem)}
      </ul>
    </aside>
  `;
}

// `options` is a list of [value, label]. `onChange` receives the value of the chosen option.
export function Select({ options, value, onChange, ...props }) {
  const renderOption = ([option, label]) => html`
    <option value=${option} selected=${option === value}>${label}</option>
  `;
  return html`
    <select ...${props} onChange=${(event) => onChange(options[event.target.selectedIndex][0])}>
      ${options.map(renderOption)}
    </select>
  `;
}

// Selects one of `items` by name. `any` is the label of the option that selects nothing.
export function NameSelect({ label, any, items = [], value, onChange }) {
  const options = [["", any], ...items.map(({ name }) => [name, name])];
  return html`
    <${Select} aria-label=${label} options=${options} value=${value ?? ""} onChange=${onChange} />
  `;
}

export function TimeRangeSelect() {
  return html`
    <label>
      <span class="sr">Time range</span>
      <${Select} options=${TIME_RANGES} value=${useTimeRange()} onChange=${setTimeRange} />
    </label>
  `;
}

// The search field of a page, which the shortcut "/" focuses.
export function SearchInput({ label, placeholder = label, ...props }) {
  return html`
    <input data-find type="search" aria-label=${label} placeholder=${placeholder} ...${props} />
  `;
}

// `after` is the cursor of the current page, and `next` is that of the following page.
export function Pager({ noun, after, next, onChange }) {
  const button = (label, cursor) => html`
    <button class="btn" onClick=${() => onChange(cursor)}>${label} ${noun}</button>
  `;
  return html`
    <div class="row" style="margin-top:.75rem">
      ${after && button("First", "")} ${next && button("Next", next)}
    </div>
  `;
}

// A modal dialog. `kind` is "palette" or "drawer"; by default, the dialog is centered.
export function Dialog({ kind, label, onClose, children }) {
  const ref = useRef();
  // Closing the dialog before it leaves the DOM returns the focus to where it was.
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog.showModal();
    return () => dialog.close();
  }, []);
  const closeOnBackdrop = (event) => {
    if (event.target === ref.current) ref.current.close();
  };
  return html`
    <dialog
      ref=${ref}
      class=${kind}
      aria-label=${label}
      onClose=${onClose}
      onClick=${closeOnBackdrop}
    >
      ${children}
    </dialog>
  `;
}

// Guards a risky action by asking the user to type the name of its target.
export function ConfirmName({ name, typed, onInput, children }) {
  return html`
    <label class="f">
      <span>
        ${children} Type${" "}
        <b class="mono">${name}</b>
        ${" "}to confirm.
      </span>
      <input
        class="mono"
        autocomplete="off"
        spellcheck=${false}
        value=${typed}
        onInput=${(event) => onInput(event.target.value)}
      />
    </label>
  `;
}

// The kind of an error determines what the user can do next.
const GUIDANCE = {
  unavailable: ["warn", "The request was not executed.", "Retry it now or later."],
  uncertain: ["warn", "The request may have been executed.", "Check the result before you retry."],
  rejected: ["error", "The request was rejected.", "Correct it and send it again."],
  remote: [
    "error",
    "The handler raised an exception.",
    "The traceback is in the failed trace, and in the logs of its node.",
  ],
};

export function ErrorMessage({ error }) {
  const [level, summary, nextStep] = GUIDANCE[error.kind];
  return html`
    <div class="note ${level}" role="alert">
      <b>${summary}</b>
      ${" "}${nextStep}
      <div class="mono soft" style="margin-top:.25rem">${error.type}: ${error.message}</div>
    </div>
  `;
}

export function LoadWarning({ error }) {
  return (
    error &&
    html`
      <p class="note warn">${error.message}</p>
    `
  );
}
