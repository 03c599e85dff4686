// The entry point and the application shell, which routes to a page and loads it on first use.
import { render } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import * as api from "./api.js";
import { ClusterContext, parseRoute, RouteContext } from "./context.js";
import { html } from "./html.js";
import { followChanges, useApi } from "./live.js";
import { Login } from "./login.js";
import { PAGES, Sidebar, TabBar } from "./navigation.js";
import { CommandPalette } from "./palette.js";
import { ShortcutsDialog, useShortcuts } from "./shortcuts.js";
import { EmptyState } from "./widgets.js";

const DIALOGS = { palette: CommandPalette, shortcuts: ShortcutsDialog };

function UnavailablePage() {
  const button = html`
    <button class="btn primary" onClick=${() => location.reload()}>Reload page</button>
  `;
  return html`
    <div class="body">
      <${EmptyState} title="Failed to load this page" action=${button}>
        The node is not responding or has been upgraded.
      <//>
    </div>
  `;
}

function LazyPage({ id }) {
  const [components, setComponents] = useState({});
  const Page = components[id];
  useLayoutEffect(() => {
    import(`./pages/${id}.js`)
      .then(
        (module) => module.default,
        () => UnavailablePage,
      )
      .then((component) => setComponents((old) => ({ ...old, [id]: component })));
    scrollTo(0, 0);
  }, [id]);
  return Page
    ? html`
        <${Page} key=${id} />
      `
    : html`
        <header class="head" />
      `;
}

function skipToContent(event) {
  event.preventDefault();
  document.querySelector("main").focus();
}

function App() {
  const [route, setRoute] = useState(() => parseRoute(location.hash));
  const [dialog, setDialog] = useState(null);
  const [menuOpen, setMenuOpen] = useState(false);
  const cluster = useApi("/cluster");
  useShortcuts(setDialog);
  useLayoutEffect(() => {
    const onHashChange = () => {
      setRoute(parseRoute(location.hash));
      setMenuOpen(false);
    };
    addEventListener("hashchange", onHashChange);
    return () => removeEventListener("hashchange", onHashChange);
  }, []);

  const page = PAGES.find(({ id }) => id === route.parts[0])?.id ?? "overview";
  return html`
    <${ClusterContext.Provider} value=${cluster.data}>
      <${RouteContext.Provider} value=${route}>
        <a class="skip" href="#main" onClick=${skipToContent}>Skip to content</a>
        <${Sidebar} page=${page} open=${menuOpen} onDialog=${setDialog} />
        <main id="main" tabindex="-1"><${LazyPage} id=${page} /></main>
        <${TabBar} page=${page} menuOpen=${menuOpen} onToggleMenu=${() => setMenuOpen(!menuOpen)} />
        ${
          dialog &&
          html`
            <${DIALOGS[dialog]} onClose=${() => setDialog(null)} />
          `
        }
      <//>
    <//>
  `;
}

const root = document.getElementById("app");
// Opening a new URL from `microos console` in this tab changes only the fragment.
addEventListener("hashchange", () => location.hash.startsWith("#code=") && location.reload());
const loginError = await api.finishLogin();
root.replaceChildren();
if (loginError || !api.hasLogin()) {
  render(
    html`
      <${Login} initialError=${loginError} />
    `,
    root,
  );
} else {
  render(
    html`
      <${App} />
    `,
    root,
  );
  followChanges();
}
