// The login form, which accepts a token or redirects to an OAuth login page.
import { useState } from "preact/hooks";
import * as api from "./api.js";
import { html } from "./html.js";

export function Login({ initialError }) {
  const [token, setToken] = useState("");
  const [error, setError] = useState(initialError);
  const onSubmit = (event) => {
    event.preventDefault();
    const [code] = token.trim().match(/#code=.*/) ?? [];
    if (code) history.replaceState(null, "", code);
    else api.setLogin({ token: token.trim().replace(/.*#token=/, "") });
    location.reload();
  };
  const logIn = (server) => () =>
    api.openLoginPage(server).catch(({ message }) => setError(message));
  return html`
    <main class="login" id="main">
      <form class="stack" onSubmit=${onSubmit}>
        <h1>Log in to the cluster console</h1>
        ${
          error &&
          html`
            <div class="note error" role="alert">${error}</div>
          `
        }
        ${
          isSecureContext &&
          api.servers.provider &&
          html`
            <button type="button" class="btn primary" onClick=${logIn("provider")}>
              Log in with single sign-on
            </button>
          `
        }
        <p class="soft">Run this command on the node's machine, and open the URL that it prints:</p>
        <pre class="code">microos console</pre>
        <label class="f">
          <span>URL or token</span>
          <input
            class="mono"
            type="password"
            autocomplete="off"
            required
            value=${token}
            onInput=${(event) => setToken(event.target.value)}
          />
        </label>
        <div class="row">
          <button class="btn primary">Open</button>
          ${
            isSecureContext &&
            html`
              <button type="button" class="btn" onClick=${logIn("cluster")}>
                Log in with an account
              </button>
            `
          }
        </div>
        <p class="dim">From another machine, log in with an account.</p>
      </form>
    </main>
  `;
}
