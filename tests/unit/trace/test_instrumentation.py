"""The setting `trace.instrument`, with OpenTelemetry's real instrumentation packages."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import microos.blocking
from microos import Settings, SettingsError
from microos.testing import free_port
from microos.trace._instrumentation import _find_instrumentors

ROOT = Path(__file__).parents[3]


def check_application(folder: Path, queries: list[str], **variables: str) -> None:
    port = free_port()
    environment = {
        **os.environ,
        **variables,
        "PORT": str(port),
        "MICROOS_KV__REQUIRE_DATA_DIR": "false",
        "MICROOS_TRACE__INSTRUMENT": "true",
        "MICROOS_TRACE__SAMPLE": "0",
        "MICROOS_TRACE__OTLP": f"http://127.0.0.1:{port}/v1/traces",
        "MICROOS_RPC__TIMEOUT": "120",
    }
    program = "from tests.unit.trace.instrumented_app import main; main()"
    output = folder / "output.json"

    subprocess.run([sys.executable, "-c", program, output], cwd=ROOT, env=environment, check=True)

    found = json.loads(output.read_text())
    assert "secret" not in json.dumps(found["traces"])
    sent = []
    for name, spans in found["traces"].items():
        clients = [span for span in spans if span["kind"] == "client"]
        (parent,) = [span for span in spans if span["id"] in {each["parent"] for each in clients}]
        assert parent["kind"] in ("handler", "server", "span"), name
        statements = [span["fields"].get("db.statement", "") for span in clients]
        assert [each.split()[-1] for each in statements if " AS " in each] == queries, name
        requests = [span for span in clients if span["name"] == "GET"]
        assert [
            (span["fields"]["http.url"].rpartition("/")[2], span.get("error"), span.get("rejected"))
            for span in requests
        ] == [
            ("*", None, None),
            ("*", "status 404", True),
            ("*", "ConnectionError", None),
        ], name
        if not name.startswith("own"):
            sent += [f"00-{span['trace']}-{span['id']}-00" for span in requests[:2]]
    assert found["propagated"] == sent
    # The application's provider gets its own span and the libraries', but none of our exports.
    assert [name for name, _ in found["theirs"]].count("GET") == 3
    assert {name for name, _ in found["theirs"]} >= {"own", "SELECT"}
    assert "/v1/traces" not in json.dumps(found)


@pytest.mark.proc
@pytest.mark.slow
def test_queries_and_requests_join_the_traces_of_all_application_code(tmp_path: Path) -> None:
    check_application(tmp_path, ["early", "django_default"])


def test_django_is_traced_on_postgresql_with_and_without_a_pool(
    tmp_path: Path, postgresql: str
) -> None:
    queries = ["early", "django_default", "django_pooled"]
    check_application(tmp_path, queries, POSTGRESQL=postgresql)


def test_the_setting_names_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings.local(trace={"instrument": True})
    _find_instrumentors.cache_clear()

    monkeypatch.setattr("importlib.metadata.entry_points", lambda group: [])
    with pytest.raises(SettingsError, match="pip install opentelemetry-instrumentation-psycopg"):
        microos.blocking.lazy(settings=settings)

    monkeypatch.setitem(sys.modules, "microos.trace._otel", None)
    with pytest.raises(SettingsError, match=r"trace\.instrument requires the `otel` extra"):
        microos.blocking.lazy(settings=settings)
