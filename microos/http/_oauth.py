"""The authorization server of OAuth 2: logins of users, and tokens for programs.

    browser ──▶ /oauth/authorize: name and password ──▶ a URL of the program, with a code
    program ──▶ /oauth/token: the code, or its own secret ──▶ tokens

| path | |
|---|---|
| `/oauth/authorize` | the login page |
| `/oauth/token` | tokens for a client secret, a code or a refresh token |
| `/oauth/introspect` | whether a token is valid (RFC 7662) |
| `/oauth/revoke` | ends a token, and its login (RFC 7009) |
| `/oauth/jwks` | the public keys, for programs that check tokens themselves (RFC 7517) |
| `/.well-known/oauth-authorization-server` | all of these, for clients (RFC 8414) |
| `/.well-known/openid-configuration` | the same document, for a server mounted below a path |

Every node answers, also for logins that have begun at another one. `node.auth` does the work.

    attack                                                  stopped by
    a link lets the code be sent to another website         only registered URLs get an answer
    a code is copied                                        PKCE; it works once
    another website submits the login form                  a random value in form and cookie
    another website shows the login page in a frame         the headers of the page
    a program tries many passwords                          `auth/_secrets.py`

Sources: RFC 6749, RFC 7636 (PKCE), RFC 9207 (`iss`), RFC 9700 (best current practice).
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from hashlib import sha256
from hmac import compare_digest
from html import escape
from math import ceil
from secrets import token_urlsafe
from typing import Any, TypeVar
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec

from microos._security.access import ADMIN, ADMIN_READ
from microos.auth._accounts import Account
from microos.auth._tokens import claims_of
from microos.errors import (
    ConflictError,
    MicroosError,
    OverloadedError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.http._authentication import printable
from microos.http._responses import RawResponse

PARAMETERS_MAX = 50
"""Parameters of a request."""

COOKIE = "microos_login"

ENDPOINT = re.compile(r"/(oauth|\.well-known)/[^/]+$")
"""The part of a request's URL that follows the server's own URL."""

KEY = re.compile(r"[A-Za-z0-9_-]{43}")
"""32 bytes in base64: a challenge of PKCE, or a cookie."""

HEADERS = {
    "Access-Control-Allow-Origin": "*",  # Web pages without a server ask for tokens themselves.
    "Cache-Control": "no-store",
    "Content-Type": "application/json",
    "X-Content-Type-Options": "nosniff",
}
"""Of all answers for programs."""

STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; margin: 10vh auto; max-width: 22rem; padding: 0 1rem }
input, button { box-sizing: border-box; font: inherit; margin: .25rem 0 1rem; padding: .5rem }
input, button[value=allow] { width: 100% }
[role=alert] { border-left: 4px solid #c00; padding-left: .75rem }
"""

PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Type": "text/html; charset=utf-8",
    # Without `form-action`: browsers also apply it to the URLs to which a program redirects.
    "Content-Security-Policy": "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; "
    f"style-src 'sha256-{b64encode(sha256(STYLE.encode()).digest()).decode()}'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

URL_SIGNS = ":/%#?=@[]!$&'()*+,;"
"""Signs of a URL that are not encoded again."""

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

FORM = """{fault}<p><b>{client}</b> wants to use your account{scopes}
<form method="post">
<input type="hidden" name="form" value="{value}">
<label>Name
<input name="username" value="{name}" autocomplete="username" required autofocus></label>
<label>Password
<input name="password" type="password" autocomplete="current-password" required></label>
<button name="answer" value="allow">Log in and allow</button>
<button name="answer" value="deny" formnovalidate>Cancel</button>
</form>"""

T = TypeVar("T")


class OAuthRequest(msgspec.Struct, frozen=True):
    """An HTTP request."""

    method: str
    url: str
    """Without the query."""
    query: str
    headers: Mapping[str, str]
    """By names in lower case."""
    cookies: Mapping[str, str]
    host: str
    """The address of the client."""
    body: bytes


class AuthorizationServer:
    """Answers the requests of programs and browsers. Its methods run in threads.

    Args:
        find: Returns a node of `microos.blocking`.
    """

    def __init__(self, find: Callable[[], Any]) -> None:
        self._find = find
        metadata = ("GET", partial(self._answer, self._metadata))
        self.paths: dict[str, tuple[str, Callable[[OAuthRequest], RawResponse]]] = {
            "/oauth/authorize": ("GET POST", self._authorize),
            "/oauth/token": ("POST", partial(self._answer, self._token)),
            "/oauth/introspect": ("POST", partial(self._answer, self._introspect)),
            "/oauth/revoke": ("POST", partial(self._answer, self._revoke)),
            "/oauth/jwks": ("GET", partial(self._answer, self._keys)),
            "/.well-known/oauth-authorization-server": metadata,
            # For an issuer with a path, RFC 8414 puts the document at the root of the host, which
            # a mounted application cannot serve. Its §5 lets clients fall back to this location.
            "/.well-known/openid-configuration": metadata,
        }
        """The allowed methods of each path, and the function that answers."""

    def _answer(
        self, function: Callable[[OAuthRequest, Mapping[str, str]], Any], request: OAuthRequest
    ) -> RawResponse:
        """Answer a program with the result of a function, or with its error."""
        try:
            return _json(function(request, _form(request)))
        except (MicroosError, RuntimeError, ImportError) as error:
            return _failure(error)

    def _issuer(self, request: OAuthRequest) -> str:
        """Return the server's URL: `auth.issuer` if it is set, otherwise the one the client used.

        Clients reject metadata whose issuer is not the URL they fetched it from (RFC 8414, §3.3).
        """
        name: str = self._find().auth.issuer()
        return name if "://" in name else ENDPOINT.sub("", request.url)

    # For programs.

    def _token(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        auth, kind = self._find().auth, _required(form, "grant_type")
        issuer = self._issuer(request)
        if kind == "client_credentials":
            scopes = form["scope"].split() if "scope" in form else None
            token = self._prove(request, form, partial(auth.issue, scopes=scopes, issuer=issuer))
        elif kind == "authorization_code":
            token = auth.logins.exchange(
                self._client(request, form).name,
                _required(form, "code"),
                redirect=_required(form, "redirect_uri"),
                verifier=_required(form, "code_verifier"),
                issuer=issuer,
            )
        elif kind == "refresh_token":
            client = self._client(request, form)
            token = auth.logins.refresh(
                client.name, _required(form, "refresh_token"), issuer=issuer
            )
        else:
            raise _refused("unsupported_grant_type", f"there is no grant type {kind!r}")
        answer = {
            "access_token": token.access_token,
            "token_type": "Bearer",
            "expires_in": token.expires_in,
            "scope": " ".join(token.scopes),
        }
        return answer | ({"refresh_token": token.refresh_token} if token.refresh_token else {})

    def _introspect(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        auth = self._find().auth
        caller, token = (
            self._prove(request, form, auth.accounts.authenticate),
            _required(form, "token"),
        )
        try:
            identity = auth.verify(token)
        except UnauthorizedError:
            return {"active": False}
        if identity.client != caller.name and not {ADMIN, ADMIN_READ} & {*caller.scopes}:
            return {"active": False}  # RFC 7662, §2.2
        return {"active": True, "token_type": "Bearer", **claims_of(token)}

    def _revoke(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        client = self._client(request, form)
        self._find().auth.revoke(_required(form, "token"), client=client.name)
        return {}

    def _keys(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        return self._find().auth.keys()

    def _metadata(self, request: OAuthRequest, form: Mapping[str, str]) -> Any:
        issuer = self._issuer(request)
        base = issuer.rstrip("/")
        ways = ["client_secret_basic", "client_secret_post"]
        return {
            "issuer": issuer,
            "authorization_endpoint": f"{base}/oauth/authorize",
            "token_endpoint": f"{base}/oauth/token",
            "introspection_endpoint": f"{base}/oauth/introspect",
            "revocation_endpoint": f"{base}/oauth/revoke",
            "jwks_uri": f"{base}/oauth/jwks",
            "response_types_supported": ["code"],
            "grant_types_supported": ["authorization_code", "client_credentials", "refresh_token"],
            "code_challenge_methods_supported": ["S256"],
            "token_endpoint_auth_methods_supported": [*ways, "none"],
            "introspection_endpoint_auth_methods_supported": ways,
            "revocation_endpoint_auth_methods_supported": [*ways, "none"],
            "authorization_response_iss_parameter_supported": True,
        }

    def _client(self, request: OAuthRequest, form: Mapping[str, str]) -> Account:
        """Return the program that sends a request. Those without a secret only send their name."""
        auth = self._find().auth
        name, secret = _credentials(request, form)
        client = _account(auth, name)
        if client is not None and not (secret or client.has_secret or client.is_user):
            return client
        client = self._prove(request, form, auth.accounts.authenticate)
        return client  # type: ignore[no-any-return]

    def _prove(self, request: OAuthRequest, form: Mapping[str, str], check: Callable[..., T]) -> T:
        """Call a function of `node.auth` with the name and the secret of a program."""
        return self._check(request, *_credentials(request, form), check, is_user=False)

    def _check(
        self,
        request: OAuthRequest,
        name: str,
        secret: str,
        check: Callable[..., T],
        *,
        is_user: bool,
    ) -> T:
        account = _account(self._find().auth, name)
        if account is not None and account.is_user != is_user:
            secret = ""  # This is never right, and takes as long as any wrong one.
        return check(name, secret, address=request.host)

    # For browsers.

    def _authorize(self, request: OAuthRequest) -> RawResponse:
        try:
            return self._log_in(request, _form(request))
        except (MicroosError, RuntimeError) as error:
            if isinstance(error, RejectedError):
                text = f"<p>The request was refused: {escape(str(error))}.</p>"
                return _page("This link does not work", text, 400)
            text = "<p>You cannot log in at the moment. Try again later.</p>"
            return _page("Try again later", text, 503)

    def _log_in(self, request: OAuthRequest, form: Mapping[str, str]) -> RawResponse:
        """Show the login page, or return to the program."""
        auth, query = self._find().auth, _parameters(request.query)
        client, redirect = _account(auth, query.get("client_id", "")), query.get("redirect_uri", "")
        # Until this is checked, a redirect could send users to any website.
        if client is None or client.is_disabled or redirect not in client.redirects:
            raise _refused(
                "invalid_request",
                "the program that has sent you here is not registered with this URL; tell its "
                "developers to compare client_id and redirect_uri with its account",
            )

        def back(**answer: str) -> RawResponse:
            if "state" in query:
                answer["state"] = query["state"]
            answer["iss"] = self._issuer(request)
            url = f"{redirect}{'&' if '?' in redirect else '?'}{urlencode(answer)}"
            return RawResponse(303, {**PAGE_HEADERS, "Location": quote(url, safe=URL_SIGNS)})

        scopes = query["scope"].split() if "scope" in query else list(client.scopes)
        try:
            _check_login(query, client, scopes)
        except RejectedError as error:
            return back(error=error.reason, error_description=printable(str(error)))
        fault, status, cookie = "", 200, request.cookies.get(COOKIE, "")
        if not KEY.fullmatch(cookie):
            cookie = ""
        if form.get("answer") == "deny":
            return back(error="access_denied")
        if form and not (cookie and compare_digest(form.get("form", "").encode(), cookie.encode())):
            fault, status = "This page was open for too long, or cookies are disabled.", 403
        elif form:
            try:
                name, password = form.get("username", ""), form.get("password", "")
                user = self._check(
                    request, name, password, auth.accounts.authenticate, is_user=True
                )
            except UnauthorizedError:
                fault, status = "The name or the password is wrong.", 403
            except OverloadedError:
                fault, status = "Too many attempts. Try again in a minute.", 429
            else:
                code = auth.logins.authorize(
                    client.name,
                    user.name,
                    scopes=scopes,
                    redirect=redirect,
                    challenge=query["code_challenge"],
                )
                return back(code=code)
        value = cookie or token_urlsafe()
        shown = "".join(f"<li>{escape(scope)}</li>" for scope in scopes)
        content = FORM.format(
            fault=f'<p role="alert">{escape(fault)}</p>' if fault else "",
            client=escape(client.name),
            scopes=f", and asks for:</p>\n<ul>{shown}</ul>" if shown else ".</p>",
            value=escape(value),
            name=escape(form.get("username", "")),
        )
        # `Lax`: the browser also sends it when another website links to this page.
        cookie = f"{COOKIE}={value}; HttpOnly; Path=/; SameSite=Lax"
        if request.url.startswith("https:") or auth.issuer().startswith("https:"):
            cookie += "; Secure"
        return _page("Log in", content, status, cookie)


def _check_login(query: Mapping[str, str], client: Account, scopes: Iterable[str]) -> None:
    """Raise a RejectedError if a program has asked for a login in a wrong way."""
    if query.get("response_type") != "code":
        raise _refused("unsupported_response_type", "response_type must be code")
    challenge = query.get("code_challenge", "")
    if query.get("code_challenge_method") != "S256" or not KEY.fullmatch(challenge):
        raise _refused(
            "invalid_request", "a login needs PKCE: code_challenge, and code_challenge_method=S256"
        )
    missing = sorted(set(scopes) - set(client.scopes))
    if missing:
        raise _refused(
            "invalid_scope", f"the account {client.name!r} does not have the scope {missing[0]}"
        )


def _page(title: str, content: str, status: int, cookie: str = "") -> RawResponse:
    page = PAGE.format(title=title, style=STYLE, content=content)
    more = {"Set-Cookie": cookie} if cookie else {}
    return RawResponse(status, PAGE_HEADERS | more, page.encode())


# Requests and answers.


def _account(auth: Any, name: str) -> Account | None:
    try:
        return auth.accounts.get(name)  # type: ignore[no-any-return]
    except (ConflictError, ValueError):
        return None


def _form(request: OAuthRequest) -> Mapping[str, str]:
    """Return the form in the body of a request; empty if it has none."""
    if request.method != "POST":
        return {}
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/x-www-form-urlencoded":
        raise _refused("invalid_request", "the body must be application/x-www-form-urlencoded")
    return _parameters(request.body.decode(errors="replace"))


def _parameters(text: str) -> dict[str, str]:
    """Return parameters by name, without those that have no value (RFC 6749, §3.1)."""
    try:
        pairs = parse_qsl(text, max_num_fields=PARAMETERS_MAX)
    except ValueError as error:
        raise _refused("invalid_request", "the request has too many parameters") from error
    found = dict(pairs)
    if len(found) < len(pairs):
        raise _refused("invalid_request", "a parameter was sent twice")
    return found


def _required(form: Mapping[str, str], name: str) -> str:
    if name not in form:
        raise _refused("invalid_request", f"the parameter {name} is missing")
    return form[name]


def _credentials(request: OAuthRequest, form: Mapping[str, str]) -> tuple[str, str]:
    """Return the name and the secret of a program."""
    kind, _, value = request.headers.get("authorization", "").partition(" ")
    if kind.lower() != "basic":
        return _required(form, "client_id"), form.get("client_secret", "")
    try:
        name, _, secret = b64decode(value, validate=True).decode().partition(":")
    except ValueError as error:
        raise _refused("invalid_client", "the header Authorization cannot be decoded") from error
    # Many clients do not encode them. So a plus sign stays one.
    name, secret = unquote(name), unquote(secret)
    if "client_secret" in form or form.get("client_id", name) != name:
        raise _refused("invalid_request", "the request has two client ids or secrets; send one")
    return name, secret


def _refused(code: str, why: str) -> RejectedError:
    """Return an error with a code of OAuth."""
    return RejectedError(why, reason=code)


def _json(content: Any, status: int = 200, **headers: str) -> RawResponse:
    return RawResponse(status, HEADERS | headers, msgspec.json.encode(content))


def _failure(error: Exception) -> RawResponse:
    """Return an error as OAuth describes it."""
    headers, code, status = {}, "server_error", 500
    if isinstance(error, RejectedError):
        code, status = error.reason, 400
        if code == "invalid_client":
            headers, status = {"WWW-Authenticate": 'Basic realm="microos"'}, 401
        elif code == "bad_request":
            code = "invalid_request"
    elif isinstance(error, UnavailableError | UncertainError):
        code, status = "temporarily_unavailable", 503
        wait = error.facts.get("retry_after")
        if isinstance(wait, float):
            headers, status = {"Retry-After": str(ceil(wait))}, 429
    content = {"error": code, "error_description": printable(str(error))}
    return _json(content, status, **headers)
