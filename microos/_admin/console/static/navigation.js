// The list of pages, the sidebar, and the tab bar of the phone layout.
import * as api from "./api.js";
import { useCluster } from "./context.js";
import { html } from "./html.js";
import { StatusIcon } from "./widgets.js";

// Each page is the module pages/ID.js. Its shortcut is "g" followed by `key`.
const GROUPS = [
  [
    { id: "overview", label: "Overview", key: "o" },
    { id: "services", label: "Services", key: "s" },
    { id: "nodes", label: "Nodes", key: "n" },
  ],
  [
    { id: "traces", label: "Traces", key: "t" },
    { id: "logs", label: "Logs", key: "l" },
    { id: "events", label: "Events", key: "e" },
    { id: "tasks", label: "Tasks", key: "j" },
    { id: "metrics", label: "Metrics", key: "m" },
  ],
  [
    { id: "config", label: "Config", key: "c" },
    { id: "locks", label: "Locks", key: "k" },
    { id: "store", label: "Store", key: "d" },
    { id: "databases", label: "Databases", key: "b" },
    { id: "access", label: "Access", key: "a" },
  ],
];
export const PAGES = GROUPS.flat();
const TABS = PAGES.filter(({ id }) => ["overview", "services", "traces", "logs"].includes(id));

export function toggleTheme() {
  const { dataset } = document.documentElement;
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  dataset.theme = (dataset.theme ?? preferred) === "dark" ? "light" : "dark";
  localStorage.setItem("microos.theme", dataset.theme);
}

function logOut() {
  api.setLogin(null);
  location.reload();
}

function colorOf(node) {
  if (!node) return "var(--line)";
  return { alive: "var(--accent)", suspect: "var(--warn-mark)" }[node.state] ?? "var(--error-mark)";
}

// The logo shows the cluster as a ring with one segment per node, colored by its state.
function Logo({ nodes = [] }) {
  const count = Math.min(nodes.length || 9, 48);
  const step = (2 * Math.PI) / count;
  const gap = Math.min(0.22, step * 0.3);
  const point = (angle) =>
    `${(10 + 7.5 * Math.sin(angle)).toFixed(2)} ${(10 - 7.5 * Math.cos(angle)).toFixed(2)}`;
  const renderSegment = (_, i) => {
    const arc = `M${point(i * step + gap / 2)}A7.5 7.5 0 0 1 ${point((i + 1) * step - gap / 2)}`;
    return html`
      <path fill="none" stroke-width="4" stroke=${colorOf(nodes[i])} d=${arc} />
    `;
  };
  const circle = html`
    <circle cx="10" cy="10" r="7.5" fill="none" stroke-width="4" stroke="var(--accent)" />
  `;
  return html`
    <svg width="26" height="26" viewBox="0 0 20 20" aria-hidden="true">
      ${count === 1 ? circle : Array.from({ length: count }, renderSegment)}
    </svg>
  `;
}

const SUBJECT_KINDS = {
  services: "service",
  nodes: "node",
  events: "group",
  tasks: "task",
  locks: "lock",
};

function PageLink({ id, label, current }) {
  const cluster = useCluster();
  const alerts = cluster?.alerts[id];
  const kinds = id === "overview" ? Object.keys(cluster?.health ?? {}) : [SUBJECT_KINDS[id]];
  const levels = kinds.flatMap((kind) => Object.values(cluster?.health?.[kind] ?? {}));
  const badge = html`
    <span class="row" style="gap:.25rem">
      <${StatusIcon} status=${levels.includes("error") ? "error" : "warn"} />
      <span class="sr">${alerts} alerts</span>
    </span>
  `;
  return html`
    <li>
      <a href="#/${id}" aria-current=${current ? "page" : undefined}>
        ${label}${alerts > 0 && badge}
      </a>
    </li>
  `;
}

export function Sidebar({ page, open, onDialog }) {
  const cluster = useCluster();
  const count = cluster?.nodes.length;
  const account = cluster?.user.account;
  const renderLink = ({ id, label }) => html`
    <${PageLink} id=${id} label=${label} current=${id === page} />
  `;
  return html`
    <nav class="rail ${open ? "open" : ""}" aria-label="Pages">
      <div class="brand">
        <${Logo} nodes=${cluster?.nodes} />
        <span class="truncate">
          ${cluster?.name || "microos"}
          <small>${!cluster ? "connecting…" : count === 1 ? "1 node" : `${count} nodes`}</small>
        </span>
      </div>
      <button class="find" onClick=${() => onDialog("palette")}>
        Go to…
        <kbd>Ctrl K</kbd>
      </button>
      ${GROUPS.map(
        (group) => html`
          <ul>
            ${group.map(renderLink)}
          </ul>
        `,
      )}
      <footer>
        <span class="truncate">
          ${cluster ? `${account || "read-only"} · microos ${cluster.version}` : " "}
        </span>
        <span class="row between">
          <button class="link" onClick=${toggleTheme}>Toggle theme</button>
          <button class="link" onClick=${() => onDialog("shortcuts")}>Shortcuts</button>
        </span>
        <button class="link" onClick=${logOut}>${account ? "Log out" : "Log in"}</button>
      </footer>
    </nav>
  `;
}

export function TabBar({ page, menuOpen, onToggleMenu }) {
  const current = !menuOpen && TABS.find(({ id }) => id === page);
  const renderTab = (tab) => html`
    <a href="#/${tab.id}" aria-current=${tab === current ? "page" : undefined}>${tab.label}</a>
  `;
  return html`
    <nav class="tabs-bottom" aria-label="Main pages">
      ${TABS.map(renderTab)}
      <button
        aria-expanded=${menuOpen}
        aria-current=${current ? undefined : "true"}
        onClick=${onToggleMenu}
      >
        More
      </button>
    </nav>
  `;
}
