// The API client, through which all pages read and change data. URLs are relative to the document,
// because an application can mount the console under any path.
import { parse, stringify } from "./json.js";

const API = "api/v1";
const LOGIN_KEY = "microos.login";

export class ApiError extends Error {
  constructor(status, body) {
    super(body?.error?.message || "This node is not responding.");
    this.status = status;
    this.isFromNode = !!body?.error; // The node is running, but something that it needs may not be.
    this.kind = body?.error?.kind || "unavailable"; // unavailable | uncertain | rejected | remote
    this.type = body?.error?.type || "UnavailableError";
    this.details = body?.error?.details || [];
    this.fields = body?.error?.fields || {};
  }
}

// --- Logins

// The login is { token, refresh?, server? } and lasts until the tab is closed. The token is sent in
// a header rather than a cookie, so that other websites cannot make requests with it.
let login = JSON.parse(sessionStorage.getItem(LOGIN_KEY));

export const hasLogin = () => !!login;
export function setLogin(next) {
  login = next;
  if (next) sessionStorage.setItem(LOGIN_KEY, JSON.stringify(next));
  else sessionStorage.removeItem(LOGIN_KEY);
}

// The authorization servers. In the cluster, the OAuth client is the account "console". The node
// describes the external provider in the page, and adds its endpoints once it has discovered them.
export const servers = {
  cluster: { client: "console", authorize: "oauth/authorize", token: "oauth/token" },
  provider: JSON.parse(document.querySelector("meta[name=provider]")?.content ?? "null"),
};

function endpoint(server, name) {
  const url = servers[server]?.[name];
  if (!url) throw new Error("This node cannot reach the identity provider. Reload to try again.");
  return new URL(url, location.href);
}

// The OAuth client must list this URL as a redirect URI.
const redirectUri = () => location.origin + location.pathname;
const PENDING_KEY = "microos.pending";
const LOGOUT_REASON_KEY = "microos.rejected"; // Carries the reason for a logout across the reload.
const encode = (bytes) =>
  btoa(String.fromCharCode(...new Uint8Array(bytes)))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");

// Opens a server's login page (OAuth 2 with PKCE), which redirects back here with a code.
export async function openLoginPage(server) {
  const url = endpoint(server, "authorize");
  const [verifier, state] = [0, 1].map(() => encode(crypto.getRandomValues(new Uint8Array(32))));
  const challenge = encode(
    await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier)),
  );
  const pending = { server, verifier, state, hash: location.hash };
  sessionStorage.setItem(PENDING_KEY, JSON.stringify(pending));
  const parameters = {
    ...servers[server].parameters,
    response_type: "code",
    client_id: servers[server].client,
    redirect_uri: redirectUri(),
    state,
    code_challenge: challenge,
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  location.assign(url);
}

async function requestToken(server, fields) {
  const url = endpoint(server, "token");
  const { client, parameters: { resource } = {} } = servers[server];
  const response = await fetch(url, {
    method: "POST",
    credentials: "omit",
    body: new URLSearchParams({ client_id: client, ...(resource && { resource }), ...fields }),
  }).catch(() => {
    throw new Error(`${url.host} is unreachable, or does not allow requests from this origin.`);
  });
  const tokens = await response.json();
  if (!response.ok) throw new Error(tokens.error_description || tokens.error);
  if (tokens.access_token.split(".").length !== 3)
    throw new Error("The provider's access token is not a JWT. Check oidc.console_parameters.");
  // A provider that doesn't rotate refresh tokens may omit them from later responses.
  const refresh = tokens.refresh_token ?? fields.refresh_token;
  setLogin({ token: tokens.access_token, refresh, server });
}

// Exchanges the one-time code from `microos console` for a session. Returns the error, if any.
async function redeem(code) {
  const response = await fetch("console/login", {
    method: "POST",
    credentials: "omit",
    headers: { authorization: `Bearer ${code}`, "x-microos-console": "1" },
  }).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (!body?.token) return new ApiError(response?.status, body).message;
  setLogin({ token: body.token });
  return "";
}

// Consumes the token or authorization code in the URL. Returns the login error, or "" if none.
export async function finishLogin() {
  const fragment = new URLSearchParams(location.hash.slice(1));
  const token = fragment.get("token");
  const query = new URLSearchParams(location.search);
  if (fragment.has("code")) {
    history.replaceState(null, "", redirectUri());
    const error = await redeem(fragment.get("code"));
    if (error && !login) return error;
  } else if (token) {
    setLogin({ token });
    history.replaceState(null, "", redirectUri());
  } else if (query.has("state")) {
    const pending = JSON.parse(sessionStorage.getItem(PENDING_KEY));
    sessionStorage.removeItem(PENDING_KEY);
    history.replaceState(null, "", redirectUri() + (pending?.hash || ""));
    if (query.get("state") !== pending?.state)
      return "This login was started in another tab. Please log in again.";
    if (!query.has("code")) return query.get("error_description") || "The login was cancelled.";
    // Never send one server's code to the other (RFC 9207). The cluster always identifies itself.
    const issuer = servers[pending.server]?.issuer;
    if (issuer && query.has("iss") && query.get("iss") !== issuer)
      return "The response came from a different provider. Please log in again.";
    try {
      await requestToken(pending.server, {
        grant_type: "authorization_code",
        code: query.get("code"),
        redirect_uri: redirectUri(),
        code_verifier: pending.verifier,
      });
    } catch (error) {
      return error.message;
    }
  }
  const reason = sessionStorage.getItem(LOGOUT_REASON_KEY) || "";
  sessionStorage.removeItem(LOGOUT_REASON_KEY);
  return login ? "" : reason;
}

// --- Requests

let renewal = null; // The token refresh in progress, which concurrent requests share.

async function open(method, path, body, signal, isRetry = false) {
  const sent = login;
  const headers = { authorization: `Bearer ${sent?.token}`, "x-microos-console": "1" };
  if (body !== undefined) headers["content-type"] = "application/json";
  let response;
  try {
    // Without `omit`, browsers show their own password prompt.
    response = await fetch(API + path, {
      method,
      headers,
      signal,
      credentials: "omit",
      body: body === undefined ? undefined : stringify(body),
    });
  } catch {
    throw new ApiError(0);
  }
  if (response.ok) return response;
  if (response.status === 401) {
    // Refresh only once, because a misconfigured provider keeps issuing tokens that are rejected.
    if (sent?.refresh && sent === login && !isRetry) {
      const grant = { grant_type: "refresh_token", refresh_token: sent.refresh };
      renewal ||= requestToken(sent.server, grant)
        .catch(() => setLogin(null))
        .finally(() => {
          renewal = null;
        });
      await renewal;
    }
    if (login && login !== sent) return open(method, path, body, signal, true);
    const failure = sent?.server === "provider" && (await response.json().catch(() => null));
    const reason = failure?.error?.message ?? "Your token or session is invalid or has expired.";
    setLogin(null);
    if (sent) sessionStorage.setItem(LOGOUT_REASON_KEY, reason);
    location.reload(); // This also ends the subscriptions, which would otherwise retry forever.
  }
  const parsing = response.text().then(parse);
  throw new ApiError(response.status, await parsing.catch(() => null));
}

export const send = (method, path, body) =>
  open(method, path, body).then(async (response) => parse(await response.text()));
export const get = (path) => send("GET", path);

// Reads server-sent events and reconnects after an error. Returns a function that closes the
// stream. This uses `fetch` because EventSource cannot send the Authorization header.
export function subscribe(path, onMessage, onLost = () => {}) {
  const controller = new AbortController();
  const { signal } = controller;
  const read = async () => {
    const reader = (await open("GET", path, undefined, signal)).body
      .pipeThrough(new TextDecoderStream())
      .getReader();
    for (let rest = "", part; !(part = await reader.read()).done;) {
      const lines = (rest + part.value).split("\n");
      rest = lines.pop();
      for (const line of lines) if (line.startsWith("data: ")) onMessage(parse(line.slice(6)));
    }
  };
  const connect = () =>
    read()
      .catch(() => {})
      .then(() => {
        if (signal.aborted) return;
        onLost();
        setTimeout(() => signal.aborted || connect(), 1000);
      });
  connect();
  return () => controller.abort();
}
