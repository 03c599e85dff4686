// The command palette, which searches pages, actions and the cluster's named resources.
import { useEffect, useRef, useState } from "preact/hooks";
import * as api from "./api.js";
import { navigate } from "./context.js";
import { html } from "./html.js";
import { PAGES, toggleTheme } from "./navigation.js";
import { Dialog } from "./widgets.js";

const link = (label, kind, hash) => ({ label, kind, run: () => navigate(hash) });

// Maps the kind of a resource to the page, and the API path, that lists it.
const RESOURCES = {
  service: "services",
  node: "nodes",
  config: "config",
  bucket: "store",
  database: "databases",
};

async function loadResources([kind, page]) {
  const { data } = await api.get(`/${page}`).catch(() => ({ data: [] }));
  const items = data.buckets ?? data;
  return items.map(({ name }) => link(name, kind, `#/${page}/${encodeURIComponent(name)}`));
}

function search(text, resources) {
  const commands = [
    ...PAGES.map(({ id, label, key }) => link(label, `page · g ${key}`, `#/${id}`)),
    link("Failed traces", "search", "#/traces?errors=1"),
    link("Error logs", "search", "#/logs?level=error"),
    ...resources,
    { label: "Toggle theme", kind: "shortcut i", run: toggleTheme },
  ];
  const words = text.toLowerCase().split(/\s+/);
  const matches = commands
    .filter(({ label, kind }) =>
      words.every((word) => `${label} ${kind}`.toLowerCase().includes(word)),
    )
    .slice(0, 40);
  const isTraceId = /^[0-9a-f]{8,}$/.test(text);
  return isTraceId ? [link(`Trace ${text}`, "open", `#/traces/${text}`), ...matches] : matches;
}

export function CommandPalette({ onClose }) {
  const [text, setText] = useState("");
  const [selected, setSelected] = useState(0);
  const [resources, setResources] = useState([]);
  const list = useRef();
  useEffect(() => {
    const requests = Object.entries(RESOURCES).map(loadResources);
    Promise.all(requests).then((lists) => setResources(lists.flat()));
  }, []);
  useEffect(() => {
    list.current?.children[selected]?.scrollIntoView({ block: "nearest" });
  }, [selected]);

  const matches = search(text, resources);
  const run = (command) => {
    onClose();
    command.run();
  };
  const onInput = (event) => {
    setText(event.target.value);
    setSelected(0);
  };
  const onKeyDown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step && event.key !== "Enter") return;
    event.preventDefault();
    if (step) setSelected((i) => (i + step + matches.length) % matches.length);
    else if (matches[selected]) run(matches[selected]);
  };
  const renderMatch = (command, i) => html`
    <li
      id="match${i}"
      role="option"
      aria-selected=${i === selected}
      onPointerMove=${() => setSelected(i)}
      onClick=${() => run(command)}
    >
      <span class="truncate">${command.label}</span>
      <span>${command.kind}</span>
    </li>
  `;
  return html`
    <${Dialog} kind="palette" label="Command palette" onClose=${onClose}>
      <input
        role="combobox"
        aria-expanded="true"
        aria-controls="matches"
        aria-activedescendant="match${selected}"
        aria-label="Command palette"
        autofocus
        placeholder="Search pages, services, nodes, config, trace IDs…"
        value=${text}
        onInput=${onInput}
        onKeyDown=${onKeyDown}
      />
      <ul id="matches" role="listbox" ref=${list}>
        ${matches.map(renderMatch)}
        ${
          !matches.length &&
          html`
            <li class="dim">No results. Enter a trace ID to open the trace.</li>
          `
        }
      </ul>
    <//>
  `;
}
