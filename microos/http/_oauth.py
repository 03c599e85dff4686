"""An OAuth 2 authorization server, which logs users in and issues tokens to clients.

    browser ──▶ /oauth/authorize: name and password ──▶ the client's redirect URI, with a code
    client  ──▶ /oauth/token: the code, or its own secret ──▶ tokens

| path | purpose |
|---|---|
| `/oauth/authorize` | the login page |
| `/oauth/token` | exchanges a client secret, an authorization code or a refresh token for tokens |
| `/oauth/introspect` | token introspection (RFC 7662) |
| `/oauth/revoke` | revokes a token and its login (RFC 7009) |
| `/oauth/jwks` | the public keys, for applications that verify tokens themselves (RFC 7517) |
| `/.well-known/oauth-authorization-server` | server metadata, for discovery (RFC 8414) |
| `/.well-known/openid-configuration` | the same document, for a server mounted below a path |

Any node can continue a login that started on another node. The underlying logic is implemented in
`node.auth`.

    attack                                                  stopped by
    a crafted link redirects the code to another website    only registered redirect URIs are used
    an authorization code is intercepted                    PKCE; codes are single-use
    another website submits the login form (CSRF)           a double-submit cookie
    another website frames the login page (clickjacking)    the page's headers
    a client brute-forces passwords                         `auth/_secrets.py`

Sources: RFC 6749, RFC 7636 (PKCE), RFC 9207 (`iss`), RFC 9700 (best current practice).
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from hmac import compare_digest
from html import escape
from math import ceil
from secrets import token_urlsafe
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec

from microos._admin.web.responses import RawResponse
from microos._base.security.scopes import command_scope
from microos.auth._logins import check_login_scopes
from microos.auth._passwords import BasicSecret
from microos.auth._tokens import claims_of
from microos.errors import (
    MicroosError,
    OverloadedError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.http._authentication import sanitize_description
from microos.http._clients import hide_error

PARAMETERS_MAX = 50
"""The maximum number of parameters in a query string or form."""

GRANT_TYPES = ("authorization_code", "client_credentials", "refresh_token")

INTROSPECT = "microos:token:read"
"""The scope with which a resource server can introspect any token."""

COOKIE = "microos_login"
"""The cookie that prevents CSRF, and identifies a returning browser to `auth/_guesses.py`."""

COOKIE_TTL = 365 * 86_400

CSRF_FIELD = "form"
"""The hidden field in which the login form repeats the cookie's value."""

ENDPOINT = re.compile(r"/(oauth|\.well-known)/[^/]+$")
"""Matches the part of a request URL that follows the server's base URL."""

BASE64URL_32_BYTES = re.compile(r"[A-Za-z0-9_-]{43}")
"""Matches 32 bytes in base64url, the form of PKCE challenges and of the CSRF cookie."""

HEADERS = {
    "Access-Control-Allow-Origin": "*",  # Single-page applications request tokens directly.
    "Cache-Control": "no-store",
    "Content-Type": "application/json",
    "X-Content-Type-Options": "nosniff",
}
"""The headers of every JSON response."""

STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; margin: 10vh auto; max-width: 22rem; padding: 0 1rem }
input, button { box-sizing: border-box; font: inherit; margin: .25rem 0 1rem; padding: .5rem }
input, button[value=allow] { width: 100% }
[role=alert] { border-left: 4px solid #c00; padding-left: .75rem }
"""

PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Type": "text/html; charset=utf-8",
    # `form-action` is omitted because browsers also apply it to the client's redirects.
    "Content-Security-Policy": "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; "
    f"style-src 'sha256-{b64encode(sha256(STYLE.encode()).digest()).decode()}'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

URL_RESERVED = ":/%#?=@[]!$&'()*+,;"
"""Reserved URL characters, which must not be percent-encoded again."""

PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>{title}</title>
<style>{style}</style>
</head>
<body>
<h1>{title}</h1>
{content}
</body>
</html>
"""

FORM = """{problem}<p><b>{client}</b> wants to use your account{scopes}
<form method="post">
<input type="hidden" name="{csrf_field}" value="{csrf_token}">
<label>Name
<input name="username" value="{username}" autocomplete="username" required autofocus></label>
<label>Password
<input name="password" type="password" autocomplete="current-password" required></label>
<button name="answer" value="allow">Log in and allow</button>
<button name="answer" value="deny" formnovalidate>Cancel</button>
</form>"""


class OAuthRequest(msgspec.Struct, frozen=True):
    """A framework-independent HTTP request to an OAuth endpoint."""

    method: str
    url: str
    """The URL, without the query string."""
    query: str
    headers: Mapping[str, str]
    """The headers, keyed by lowercase name."""
    host: str
    """The client's IP address."""
    body: bytes


class _LoginAttempt(msgspec.Struct, frozen=True):
    """A request for the login page, whose client and redirect URI are known to be registered."""

    request: OAuthRequest
    form: Mapping[str, str]
    """What the user has submitted, which is empty when the page is first shown."""
    query: Mapping[str, str]
    """The client's authorization request."""
    scopes: Sequence[str]

    @property
    def client(self) -> str:
        return self.query.get("client_id", "")

    @property
    def redirect(self) -> str:
        return self.query.get("redirect_uri", "")


class AuthorizationServer:
    """Handles the OAuth endpoints. Its methods block, so they run in worker threads.

    Args:
        get_node: A function that returns the `microos.blocking` node.
    """

    def __init__(self, get_node: Callable[[], Any]) -> None:
        self._get_node = get_node
        metadata = ("GET", partial(self._respond, self._metadata))
        self.paths: dict[str, tuple[str, Callable[[OAuthRequest], RawResponse]]] = {
            "/oauth/authorize": ("GET POST", self._authorize),
            "/oauth/token": ("POST", partial(self._respond, self._token)),
            "/oauth/introspect": ("POST", partial(self._respond, self._introspect)),
            "/oauth/revoke": ("POST", partial(self._respond, self._revoke)),
            "/oauth/jwks": ("GET", partial(self._respond, self._keys)),
            "/.well-known/oauth-authorization-server": metadata,
            # If the issuer URL includes a path, RFC 8414 requires the metadata document to be
            # served from the host's root, which a mounted application can't do. Section 5 of the
            # RFC allows clients to fall back to this location.
            "/.well-known/openid-configuration": metadata,
        }
        """Maps each path to its allowed methods and its handler."""

    def _respond(
        self, function: Callable[[OAuthRequest, Mapping[str, str]], Any], request: OAuthRequest
    ) -> RawResponse:
        """Call an endpoint function, and convert its result or error to a JSON response."""
        try:
            return _json(function(request, _form(request)))
        except (MicroosError, RuntimeError, ImportError) as error:
            return _failure(error)

    def _issuer(self, request: OAuthRequest) -> str:
        """Return the server's URL: `auth.issuer` if it is set, or else the URL the client used.

        Clients reject the server metadata if its issuer doesn't match the URL that they requested
        (RFC 8414, §3.3).
        """
        name: str = self._get_node().auth.issuer()
        return name if "://" in name else ENDPOINT.sub("", request.url)

    # Back-channel endpoints.

    def _token(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        """Exchange a grant for tokens, and return the fields of the response (RFC 6749, §5.1)."""
        auth = self._get_node().auth
        grant_type = _required(form, "grant_type")
        scopes = form["scope"].split() if "scope" in form else None
        options = {"address": request.host, "issuer": self._issuer(request)}
        if grant_type not in GRANT_TYPES:
            raise _oauth_error("unsupported_grant_type", f"unsupported grant type {grant_type!r}")
        client, secret = _credentials(request, form)

        if grant_type == "client_credentials":
            # The client acts for itself. A user's name and password aren't accepted here.
            token = auth.issue(client, secret, scopes=scopes, user=False, **options)
        elif grant_type == "authorization_code":
            # A user has logged in, and the client redeems the code from the redirect.
            token = auth.logins.exchange(
                client,
                _required(form, "code"),
                secret=secret,
                redirect=_required(form, "redirect_uri"),
                verifier=_required(form, "code_verifier"),
                **options,
            )
        else:
            # The client extends a user's earlier login.
            token = auth.logins.refresh(
                client, _required(form, "refresh_token"), secret=secret, scopes=scopes, **options
            )

        fields = {
            "access_token": token.access_token,
            "token_type": "Bearer",
            "expires_in": token.expires_in,
            "scope": " ".join(token.scopes),
        }
        if token.refresh_token:
            fields["refresh_token"] = token.refresh_token
        return fields

    def _introspect(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        auth = self._get_node().auth
        client, secret = _credentials(request, form)
        caller = auth.accounts.authenticate(client, secret, address=request.host, user=False)
        token = _required(form, "token")
        identity = auth.introspect(token)
        is_visible = identity is not None and (
            caller.name == identity.client
            or caller.name in identity.audience
            or command_scope(INTROSPECT, caller.scopes) in caller.scopes
        )
        if not is_visible:
            return {"active": False}  # RFC 7662, §2.2
        return {"active": True, "token_type": "Bearer", **claims_of(token)}

    def _revoke(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        client, secret = _credentials(request, form)
        self._get_node().auth.revoke(
            _required(form, "token"), client=client, secret=secret, address=request.host
        )
        return {}

    def _keys(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        return self._get_node().auth.keys()

    def _metadata(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        issuer = self._issuer(request)
        base = issuer.rstrip("/")
        auth_methods = ["client_secret_basic", "client_secret_post"]
        return {
            "issuer": issuer,
            "authorization_endpoint": f"{base}/oauth/authorize",
            "token_endpoint": f"{base}/oauth/token",
            "introspection_endpoint": f"{base}/oauth/introspect",
            "revocation_endpoint": f"{base}/oauth/revoke",
            "jwks_uri": f"{base}/oauth/jwks",
            "response_types_supported": ["code"],
            "grant_types_supported": list(GRANT_TYPES),
            "code_challenge_methods_supported": ["S256"],
            "token_endpoint_auth_methods_supported": [*auth_methods, "none"],
            "introspection_endpoint_auth_methods_supported": auth_methods,
            "revocation_endpoint_auth_methods_supported": [*auth_methods, "none"],
            "authorization_response_iss_parameter_supported": True,
        }

    # Browser-facing endpoints.

    def _authorize(self, request: OAuthRequest) -> RawResponse:
        try:
            return self._log_in(request, _form(request))
        except (MicroosError, RuntimeError) as error:
            if isinstance(error, RejectedError):
                text = f"<p>The request was rejected: {escape(str(error))}.</p>"
                return _page("Invalid login link", text, 400)
            text = "<p>Login is temporarily unavailable. Try again later.</p>"
            return _page("Try again later", text, 503)

    def _log_in(self, request: OAuthRequest, form: Mapping[str, str]) -> RawResponse:
        """Render the login page, or redirect back to the client."""
        auth = self._get_node().auth
        query = _parameters(request.query)
        client = query.get("client_id", "")
        redirect = query.get("redirect_uri", "")
        # This raises unless the client has registered the URI. Redirecting before this check would
        # make the endpoint an open redirector.
        allowed = auth.logins.client_scopes(client, redirect)
        scopes = query["scope"].split() if "scope" in query else allowed
        attempt = _LoginAttempt(request, form, query, scopes)

        # From here on, the redirect URI can be trusted, so errors go back to the client.
        try:
            _check_login(query)
            check_login_scopes(client, scopes, allowed)
        except RejectedError as error:
            description = sanitize_description(str(error))
            return self._redirect_back(attempt, error=error.reason, error_description=description)

        if not form:  # The user has only just arrived, and has submitted nothing yet.
            return self._login_page(attempt)
        if form.get("answer") == "deny":
            return self._redirect_back(attempt, error="access_denied")
        if not _is_from_our_page(attempt):
            return self._login_page(attempt, "This page has expired, or cookies are disabled.", 403)
        return self._check_password(attempt)

    def _check_password(self, attempt: _LoginAttempt) -> RawResponse:
        """Redirect to the client with a code, or show the login page again with the problem."""
        form = attempt.form
        try:
            code = self._get_node().auth.logins.authorize(
                attempt.client,
                form.get("username", ""),
                password=form.get("password", ""),
                address=attempt.request.host,
                device=_login_cookie(attempt.request),
                scopes=attempt.scopes,
                redirect=attempt.redirect,
                challenge=attempt.query["code_challenge"],
            )
        except UnauthorizedError:
            return self._login_page(attempt, "Incorrect name or password.", 403)
        except OverloadedError:
            return self._login_page(attempt, "Too many attempts. Try again in a minute.", 429)
        return self._redirect_back(attempt, code=code)

    def _redirect_back(self, attempt: _LoginAttempt, **fields: str) -> RawResponse:
        if "state" in attempt.query:
            fields["state"] = attempt.query["state"]
        fields["iss"] = self._issuer(attempt.request)
        separator = "&" if "?" in attempt.redirect else "?"
        url = attempt.redirect + separator + urlencode(fields)
        return RawResponse(303, {**PAGE_HEADERS, "Location": quote(url, safe=URL_RESERVED)})

    def _login_page(
        self, attempt: _LoginAttempt, problem: str = "", status: int = 200
    ) -> RawResponse:
        """Render the login form, with `problem` as an alert above it if there is one."""
        # The form repeats the cookie's value, for `_is_from_our_page`. An existing cookie is
        # kept, because it also identifies a returning browser.
        csrf_token = _login_cookie(attempt.request) or token_urlsafe()

        # The scopes finish a sentence that the template begins.
        scope_items = "".join(f"<li>{escape(scope)}</li>" for scope in attempt.scopes)
        scope_list = f", and asks for:</p>\n<ul>{scope_items}</ul>" if scope_items else ".</p>"
        alert = f'<p role="alert">{escape(problem)}</p>' if problem else ""
        content = FORM.format(
            problem=alert,
            client=escape(attempt.client),
            scopes=scope_list,
            csrf_field=CSRF_FIELD,
            csrf_token=escape(csrf_token),
            username=escape(attempt.form.get("username", "")),
        )
        return _page("Log in", content, status, self._cookie_header(attempt.request, csrf_token))

    def _cookie_header(self, request: OAuthRequest, csrf_token: str) -> str:
        """Return the `Set-Cookie` header of the login page."""
        # `Lax` makes the browser send the cookie even when another website links to this page.
        cookie = f"{COOKIE}={csrf_token}; HttpOnly; Max-Age={COOKIE_TTL}; Path=/; SameSite=Lax"
        auth = self._get_node().auth
        # Behind a proxy that terminates TLS, only the issuer may show that the browser uses HTTPS.
        is_https = request.url.startswith("https:") or auth.issuer().startswith("https:")
        return f"{cookie}; Secure" if is_https else cookie


def _check_login(query: Mapping[str, str]) -> None:
    """Raise `RejectedError` if the client's authorization request is invalid."""
    if query.get("response_type") != "code":
        raise _oauth_error("unsupported_response_type", "response_type must be code")
    challenge = query.get("code_challenge", "")
    if query.get("code_challenge_method") != "S256" or not BASE64URL_32_BYTES.fullmatch(challenge):
        raise _oauth_error(
            "invalid_request",
            "PKCE is required: send code_challenge and code_challenge_method=S256",
        )


def _is_from_our_page(attempt: _LoginAttempt) -> bool:
    """Return whether a submitted form repeats the value of our cookie, as the login page does.

    Another website could make the browser submit a login (CSRF), but it can't read the cookie.
    """
    cookie = _login_cookie(attempt.request)
    csrf_token = attempt.form.get(CSRF_FIELD, "")
    return bool(cookie) and compare_digest(csrf_token.encode(), cookie.encode())


def _login_cookie(request: OAuthRequest) -> str:
    """Return the value of our cookie, or an empty string if it is missing or malformed."""
    # The other cookies aren't parsed, because `SimpleCookie` drops ours too if it rejects one of
    # them, such as an application's cookie that holds JSON.
    for pair in request.headers.get("cookie", "").split(";"):
        name, _, value = pair.strip().partition("=")
        if name == COOKIE and BASE64URL_32_BYTES.fullmatch(value):
            return value
    return ""


def _page(title: str, content: str, status: int, cookie: str = "") -> RawResponse:
    page = PAGE.format(title=title, style=STYLE, content=content)
    more = {"Set-Cookie": cookie} if cookie else {}
    return RawResponse(status, PAGE_HEADERS | more, page.encode())


# Parsing requests and building responses.


def _form(request: OAuthRequest) -> Mapping[str, str]:
    """Return the form fields of a POST request, or an empty mapping for other methods."""
    if request.method != "POST":
        return {}
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/x-www-form-urlencoded":
        raise _oauth_error("invalid_request", "the body must be application/x-www-form-urlencoded")
    return _parameters(request.body.decode(errors="replace"))


def _parameters(text: str) -> dict[str, str]:
    """Parse URL-encoded parameters, omitting those without a value (RFC 6749, §3.1)."""
    try:
        pairs = parse_qsl(text, max_num_fields=PARAMETERS_MAX)
    except ValueError as error:
        raise _oauth_error("invalid_request", "the request has too many parameters") from error
    parameters = dict(pairs)
    if len(parameters) < len(pairs):
        raise _oauth_error("invalid_request", "parameters must not be repeated")
    return parameters


def _required(form: Mapping[str, str], name: str) -> str:
    if name not in form:
        raise _oauth_error("invalid_request", f"missing required parameter {name}")
    return form[name]


def _credentials(request: OAuthRequest, form: Mapping[str, str]) -> tuple[str, str]:
    """Return the client's ID and secret, from Basic authentication or from the form."""
    kind, _, value = request.headers.get("authorization", "").partition(" ")
    if kind.lower() != "basic":
        return _required(form, "client_id"), form.get("client_secret", "")
    try:
        name, _, secret = b64decode(value, validate=True).decode().partition(":")
    except ValueError as error:
        raise _oauth_error(
            "invalid_client",
            "the Authorization header isn't Base64 of UTF-8, perhaps because the client encodes "
            "accents as Latin-1, as `requests` does; pass the secret to it as UTF-8 bytes, or send "
            "it in the form",
        ) from error
    name = unquote(name)  # A name has no space or percent sign, so it has only one reading.
    if "client_secret" in form or form.get("client_id", name) != name:
        raise _oauth_error(
            "invalid_request", "only one client authentication method may be used per request"
        )
    return name, BasicSecret(secret)


def _oauth_error(code: str, description: str) -> RejectedError:
    """Return an error that carries an OAuth error code."""
    return RejectedError(description, reason=code)


def _json(content: Any, status: int = 200, **headers: str) -> RawResponse:
    return RawResponse(status, HEADERS | headers, msgspec.json.encode(content))


def _failure(error: Exception) -> RawResponse:
    """Convert an exception to an OAuth error response."""
    if isinstance(error, RejectedError):
        if error.reason == "invalid_client":
            challenge = {"WWW-Authenticate": 'Basic realm="microos"'}
            return _error_json(error.reason, str(error), 401, **challenge)
        code = "invalid_request" if error.reason == "bad_request" else error.reason
        return _error_json(code, str(error), 400)
    if isinstance(error, UnavailableError | UncertainError):
        wait = error.facts.get("retry_after")
        if isinstance(wait, float):
            retry_after = {"Retry-After": str(ceil(wait))}
            return _error_json("temporarily_unavailable", str(error), 429, **retry_after)
        return _error_json("temporarily_unavailable", hide_error(error), 503)
    return _error_json("server_error", hide_error(error), 500)


def _error_json(code: str, description: str, status: int, **headers: str) -> RawResponse:
    content = {"error": code, "error_description": sanitize_description(description)}
    return _json(content, status, **headers)
