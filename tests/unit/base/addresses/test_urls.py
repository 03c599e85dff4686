"""The credentials in a URL reach its server, but never a log, a trace or an error message."""

import json
import logging
from collections.abc import Callable

import pytest

from microos import Service, Settings
from microos._base.addresses.url_request import request_for
from microos._base.addresses.urls import redact_request_url, redact_url, redact_urls
from microos._base.telemetry.log_record import describe_error, record
from microos._base.telemetry.recorded_span import to_field_value
from microos.config._sources import UrlReader
from microos.db._backends.backend import open_backend
from microos.errors import SettingsError
from microos.kv._engines.client import open_bucket_backend
from microos.log._formats import ConsoleFormatter, EcsFormatter
from microos.log._recent import line_of
from microos.metrics import OtlpExporter


@pytest.mark.parametrize(
    ("text", "redacted"),
    [
        ("no postgresql://shop:p@s?s@db/shop.", "no postgresql://REDACTED@db/shop."),
        ("'https://h/?page=2&X-Amz-Signature=s'", "'https://h/?page=2&X-Amz-Signature=REDACTED'"),
        ("GET /callback?code=s&state=1 HTTP/1.1", "GET /callback?code=REDACTED&state=1 HTTP/1.1"),
        ("'https://h/#access_token=it's'", "'https://h/#access_token=REDACTED'"),
        ("https://h/?page=1;token=s", "https://h/?page=1;token=REDACTED"),
        ("https://h/users/ann@example.com? key=1", "https://h/users/ann@example.com? key=1"),
    ],
)
def test_only_the_credentials_are_removed_from_a_text(text: str, redacted: str) -> None:
    assert redact_urls(text) == redact_urls(redacted) == redacted


def test_a_configured_url_keeps_only_its_server() -> None:
    assert redact_url("https://ann:s/s@h:1/a.json?k=s") == "https://REDACTED@h:1/*?REDACTED"


def test_a_query_that_contains_an_at_sign_is_redacted_entirely() -> None:
    assert "hunter2" not in redact_url("redis://cache?user=ann@example.com&password=hunter2")


def test_userinfo_is_sent_as_basic_authentication_but_not_after_a_redirect() -> None:
    request = request_for("http://Aladdin:open%20sesame@h:1/a?b=c", {})

    assert request.full_url == "http://h:1/a?b=c"
    assert request.unredirected_hdrs == {"Authorization": "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="}


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "rest",
    [
        "ann:hunter2@127.0.0.1:1/a",
        "ann:hunter2@127.0.0.1",
        "ann:hunter2/x@127.0.0.1:1",
        "ann:hunter2?x@127.0.0.1:1",
        "127.0.0.1:1/a?k=hunter2",
        "127.0.0.1:1/a b?k=a@hunter2",
    ],
)
def test_errors_and_settings_do_not_quote_credentials(rest: str) -> None:
    url = f"http://{rest}"
    uses: list[Callable[[], object]] = [
        lambda: Settings.local(config={"url": url}, trace={"zipkin": url, "otlp": url}),
        lambda: Settings.local(config={"url": url}).explain(),
        lambda: Settings.local(config={"url": f"ftp://{rest}"}),
        lambda: Service.external("billing", url).labels,
        lambda: Service.external("billing", f"ftp://{rest}"),
        lambda: OtlpExporter(url)._target,
        lambda: OtlpExporter(f"ftp://{rest}"),
        lambda: open_bucket_backend("kv.backend", f"redis://{rest}", Settings()),
        lambda: open_bucket_backend("kv.backend", f"postgresql://{rest}", Settings()),
        lambda: open_bucket_backend("kv.backend", f"memcached://{rest}", Settings()),
        lambda: Settings.local(kv={"backends": {"a": f"redis://{rest}"}}).explain(),
        lambda: Settings.load(environment={"MICROOS_KV__BACKENDS": f"redis://{rest}=a"}),
        lambda: open_backend(f"sqlite://{rest}", 1),
    ]
    if ":1" in rest:
        uses.append(UrlReader(url).read)
    for use in uses:
        try:
            shown = use()
        except (ValueError, OSError, SettingsError) as error:
            shown = error
        assert "hunter2" not in str(shown)


def test_logs_and_spans_do_not_contain_credentials() -> None:
    url = "https://ann:hunter2@h/a?api_key=hunter2"
    error = (OSError, OSError(url), None)
    entry = logging.LogRecord("access", logging.INFO, "", 0, 'GET "%s"', (url,), error)
    entry.__dict__ |= {"url": url, "urls": [url]}

    outputs = (
        ConsoleFormatter(has_colors=False).format(entry),
        json.loads(EcsFormatter({}).format(entry)),
        line_of(entry),
        record("warning", "failed", {"reason": url}),
        to_field_value(url),
    )

    for output in outputs:
        assert "https://REDACTED@h/" in str(output)
        assert "hunter2" not in str(output)


@pytest.mark.parametrize(
    ("text", "redacted"),
    [
        ("404 for url: https://x.io/hook/aB3dE5fG7hI9jK1l", "404 for url: https://x.io/hook/*"),
        ('"GET /reset/hunter2-correct-horse/ HTTP/1.1" 200', '"GET /reset/*/ HTTP/1.1" 200'),
        ("Not Found: /reset/hunter2-correct-horse", "Not Found: /reset/*"),
        ("got 'redis://:tu/lip@cache:6379'", "got 'redis://REDACTED@cache:6379'"),
        ("see http://x.io:80/@ann/authentication-guide", None),
        ("cannot open /tmp/pytest-of-root-12345678", None),
    ],
)
def test_text_loses_the_tokens_in_its_urls(text: str, redacted: str | None) -> None:
    assert redact_urls(text) == (redacted or text)


@pytest.mark.parametrize(
    ("url", "redacted"),
    [
        ("https://u:p@x.io/services/T01/tulip?a=1", "https://REDACTED@x.io/*/*/*"),
        ("https://x.io/bot123:tulip/send", "https://x.io/*/*"),
        ("/cart;jsessionid=tulip", "/*"),
        ("/api/v1/orders/7/", "/api/v1/*/*/"),
    ],
)
def test_a_request_keeps_only_the_start_of_its_path(url: str, redacted: str) -> None:
    assert redact_request_url(url) == redacted


@pytest.mark.parametrize("path", ["/tulip", "/471", "/hook/tulip/471", "/api/tulip;471"])
def test_our_own_text_keeps_no_token_however_short(path: str) -> None:
    url = f"https://x.io{path}"
    error = OSError(f"404 for url '{url}'. Max retries exceeded with url: {path} (Caused by)")

    for text in (
        redact_url(url),
        describe_error(error, 1000),
        str(record("warning", "webhook.failed", {"url": url, "error": error})),
        Settings.local(config={"url": url}).explain(),
    ):
        assert "tulip" not in text
        assert "471" not in text
