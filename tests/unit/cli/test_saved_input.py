"""Files, pipes and settings work as people save them, or are refused with the cause."""

import os
import ssl
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from io import BufferedReader, RawIOBase, TextIOWrapper
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import microos.log
import microos.testing
from microos import Service, Settings, SettingsError
from microos._base import limits
from microos._base.process.env_file import env_files
from microos._base.security.keyring import format_key, parse_keys
from microos._cli import daemon, dev
from microos._cli.commands import run
from microos._cli.secrets import read_secret
from microos._cli.target import CommandTarget
from microos._contracts.document import format_contract
from microos._kernel.net.certificates import ca_certificate
from microos._kernel.net.http_client import _pem, check_ca
from microos.db._backends.backend import open_backend
from microos.service._contract import describe
from tests.support import terminal
from tests.support.saving import PADDED_WAYS, WAYS

KEY = format_key(b"k" * 32)
SETTINGS = '# Café 東京\ncluster = "shop"\nname = "zürich"\n\n[rpc]\ntimeout = "2s"\n'
PROJECT = '# Café\n[tool.microos.dev]\nservices = ["shop:service"]\n'
PASSWORD = "tulip granite öboe 7"

PEERING = ("peering", "add", "us", "https://us.test", "--service", "a")
FILE_OPTIONS = [
    ("members", "--secret-file"),
    (*PEERING, "--credential-file"),
    ("register", "a", "http://a.test", "--webhook-secret-file"),
]
SET_SECRET = ("config", "set", "db.password", "-", "--text", "--secret")
CREATE_USER = ("account", "create", "ann", "--user")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(CommandTarget, "client", lambda _: pytest.fail("the input was accepted"))


def save(name: str, data: bytes) -> str:
    Path(name).touch(0o600)
    Path(name).write_bytes(data)
    return name


def sent(*arguments: str, input: bytes = b"") -> dict[str, Any]:
    """Return the arguments that a command sends to its node."""
    calls = []
    client = SimpleNamespace(call=lambda _, **values: calls.append(values))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CommandTarget, "client", lambda _: nullcontext(client))
        patch.setattr(CommandTarget, "render", lambda *_, **__: None)
        ended = terminal.microos(*arguments, input=input)
    assert ended.returncode == 0, ended.stderr
    return calls[0]


def usage_error(*arguments: str, input: bytes = b"", **variables: Any) -> str:
    ended = terminal.microos(*arguments, input=input, **variables)
    assert ended.returncode == 2
    return " ".join(ended.stderr.split())


# Files.


@pytest.mark.parametrize("way", PADDED_WAYS)
def test_settings_are_the_same_however_they_are_saved(way: str) -> None:
    file = save("SHOP.TOML", PADDED_WAYS[way](SETTINGS))
    save("pyproject.toml", PADDED_WAYS[way](PROJECT))

    expected = Settings.local(cluster="shop", name="zürich", rpc={"timeout": 2.0})
    assert Settings.load(file, {}) == expected
    assert list(dev.read_project().services) == ["shop:service"]


@pytest.mark.parametrize("way", [*PADDED_WAYS, "cp1252"])
def test_an_env_file_is_the_same_however_it_is_saved(way: str, tmp_path: Path) -> None:
    text = "A=1\n# Café\nB='two words'\n"
    save(".env", text.encode(way) if way == "cp1252" else PADDED_WAYS[way](text))
    origin: Any = SimpleNamespace(directory=str(tmp_path), time=inf)

    assert {"A": "1", "B": "two words"} in env_files(origin)


@pytest.mark.parametrize("way", PADDED_WAYS)
def test_a_contract_is_the_same_however_it_is_saved(way: str) -> None:
    text = format_contract(describe(Service("shop"))) + "\n"

    assert terminal.microos("schema", save("SHOP.JSON", PADDED_WAYS[way](text))).stdout == text


@pytest.mark.parametrize("way", PADDED_WAYS)
def test_a_key_is_the_same_however_it_is_saved(way: str) -> None:
    data = PADDED_WAYS[way](f"{KEY}\n")
    file = save("key", data)
    loaded = Settings.load(environment={"MICROOS_SECRET": data.decode()})

    assert parse_keys(read_secret(file)) == parse_keys(loaded.secret or "") == (b"k" * 32,)
    assert sent(*FILE_OPTIONS[1], file)["credential"] == KEY
    assert sent(*FILE_OPTIONS[2], file)["secret"] == KEY


@pytest.mark.parametrize("way", PADDED_WAYS)
@pytest.mark.parametrize("comment", ["", "# Főtanúsítvány\n"])
def test_every_certificate_of_a_bundle_is_trusted_however_it_is_saved(
    way: str, comment: str
) -> None:
    from cryptography.hazmat.primitives.serialization import Encoding

    parts = [ca_certificate(bytes([n]) * 32, n).public_bytes(Encoding.PEM).decode() for n in (1, 2)]
    file = save("ca.pem", b"\n".join(PADDED_WAYS[way](comment + part) for part in parts))

    bundle = sent(*PEERING, "--ca-file", file)["ca"]

    check_ca(bundle)
    assert ssl.create_default_context(cadata=_pem(bundle)).cert_store_stats()["x509"] == 2


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("cp1252", 2)])
def test_another_encoding_is_refused_with_its_line(encoding: str, line: int) -> None:
    data = "# tulip\n# Café\n".encode(encoding)
    file = save("saved.json", data)
    save("pyproject.toml", data)
    cause = f"is not valid UTF-8 at line {line}; save it as UTF-8"

    with pytest.raises(SettingsError, match=f"saved.json: it {cause}"):
        Settings.load(file, {})
    with pytest.raises(SettingsError, match=f"pyproject.toml: it {cause}"):
        dev.read_project()
    errors = [
        usage_error(*words, file) for words in (*FILE_OPTIONS, (*PEERING, "--ca-file"), ["schema"])
    ]
    errors += [usage_error(*words, input=data) for words in (SET_SECRET, CREATE_USER)]
    assert [error for error in errors if cause not in error or "tulip" in error] == []


def test_a_huge_file_is_refused_unread() -> None:
    file = save("huge.json", b"")
    os.truncate(file, 1 << 40)  # It is sparse, and wouldn't fit into memory.
    os.link(file, "pyproject.toml")

    with pytest.raises(SettingsError, match="is larger than"):
        Settings.load(file, {})
    with pytest.raises(SettingsError, match="is larger than"):
        dev.read_project()
    for words in (*FILE_OPTIONS, (*PEERING, "--ca-file"), ["schema"]):
        assert "is larger than" in usage_error(*words, file)


# Pipes.


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("secret", [PASSWORD, f" {PASSWORD}\t ", f'"{PASSWORD}"'])
def test_a_piped_secret_loses_only_a_mark_and_a_line_ending(way: str, secret: str) -> None:
    data = WAYS[way](f"{secret}\n")

    assert sent(*SET_SECRET, input=data)["value"] == secret
    for words in (CREATE_USER, ("account", "update", "ann", "--secret"), ("token", "issue", "ann")):
        assert sent(*words, input=data)["secret"] == secret


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("ending", ["", "\r\n"])
def test_a_new_secret_in_unmarked_utf_16_is_refused(encoding: str, ending: str) -> None:
    data = f"tulip granite{ending}".encode(encoding)  # This happens to be valid UTF-8 too.

    for words in (SET_SECRET, CREATE_USER, ("account", "update", "ann", "--secret")):
        assert "UTF-16" in usage_error(*words, input=data)
    for words in (*FILE_OPTIONS, (*PEERING, "--ca-file")):
        assert "UTF-16" in usage_error(*words, save("key", data))


def test_no_line_of_a_piped_secret_is_dropped() -> None:
    assert sent(*SET_SECRET, input=b"one\r\ntwo\n\n")["value"] == "one\r\ntwo\n"
    assert "several lines" in usage_error(*CREATE_USER, input=b"one\ntwo\n")


@pytest.mark.parametrize("way", PADDED_WAYS)
def test_piped_json_is_the_same_however_it_is_saved(way: str) -> None:
    data = PADDED_WAYS[way]('{\n"city": "Zürich"\n}\n')

    assert sent("kv", "put", "b", "k", "-", input=data)["value"] == {"city": "Zürich"}


@pytest.mark.parametrize("way", WAYS)
def test_an_empty_secret_is_refused(way: str) -> None:
    data = WAYS[way]("\n")

    for words in (SET_SECRET, CREATE_USER, ("token", "issue", "ann")):
        assert "is empty" in usage_error(*words, input=data)
    for words in FILE_OPTIONS:
        assert "is empty" in usage_error(*words, save("key", data))
    assert "is empty" in usage_error("members", MICROOS_SECRET=data.decode())
    with pytest.raises(SettingsError, match="secret: the value is empty"):
        Settings.load(environment={"MICROOS_SECRET": data.decode()})
    with pytest.raises(SettingsError, match=r"auth\.client_secret: .* is empty"):
        Settings.load(environment={}, auth={"client_id": "a", "client_secret": data.decode()})
    assert sent("kv", "put", "b", "k", "-", "--text", input=data)["value"] == ""


class EndlessPipe(RawIOBase):
    size_read = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self.size_read += len(buffer)
        assert self.size_read < 2 * limits.STANDARD_INPUT_MAX
        buffer[:] = b"y" * len(buffer)
        return len(buffer)


@pytest.mark.parametrize("words", [SET_SECRET, CREATE_USER, ("kv", "put", "b", "k", "-")])
def test_an_endless_pipe_is_refused(
    words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", TextIOWrapper(BufferedReader(EndlessPipe())))

    assert run(words) == 2
    assert "standard input is larger than" in capsys.readouterr().err


# Secrets that are already stored.


@pytest.fixture(scope="module")
def cluster() -> Iterator[Any]:
    with microos.testing.nodes(1, accounts={}) as nodes:
        yield nodes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "piped", "stored"),
    [
        ("ann", f" {PASSWORD} \n", PASSWORD),
        ("bob", f"\ufeff{PASSWORD}\r\n", f"\ufeff{PASSWORD}"),
        ("eve", f"{PASSWORD}\nlogin: eve\n", PASSWORD),
        ("joe", "\0".join(PASSWORD), "\0".join(PASSWORD)),
    ],
)
def test_a_password_that_was_hashed_differently_still_logs_in(
    cluster: Any, name: str, piped: str, stored: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()
    cluster[0].auth.accounts.create(name, secret=stored, user=True)

    right = terminal.microos("token", "issue", name, input=piped, **cluster.environment)
    wrong = terminal.microos("token", "issue", name, input=f" x{piped}", **cluster.environment)

    assert cluster[0].auth.verify(right.stdout.strip()).name == name
    assert wrong.returncode == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "setting", "stored"),
    [
        ("orders", f"\ufeff {PASSWORD} \r\n", f" {PASSWORD} "),
        ("stock", f"{PASSWORD}\r", PASSWORD),
        ("billing", f"{PASSWORD}\n", f"{PASSWORD}\n"),
    ],
)
def test_a_service_account_logs_in_however_its_secret_was_saved(
    cluster: Any, name: str, setting: str, stored: str
) -> None:
    cluster[0].auth.accounts.create(name, secret=stored)
    account = {"MICROOS_AUTH__CLIENT_ID": name, "MICROOS_AUTH__CLIENT_SECRET": setting}
    settings = Settings.load(environment=cluster.environment | account)

    with microos.blocking.open(settings=settings) as client:
        assert client.auth.verify(client.auth.token()).name == name


# Paths and addresses.

STRAY = {
    '"{}"': "quote",
    "'{}'": "quote",
    "“{}”": "quote",
    "{}\r": "control character",
    "{}\n": "control character",
    "\t{}": "control character",
    "\ufeff{}": "control character",
}


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("DATA_DIR", "/srv/o'brien's shop (2)/東京"),
        ("BIND", "127.0.0.1:7946"),
        ("ADVERTISE", "127.0.0.1"),
        ("SEEDS", "a:1, b:2"),
        ("NODE", "/srv/shop"),
        ("CONFIG__FILES", "a.toml,b.toml"),
        ("CONFIG__URL", "https://ann:tulip@a.test/a.json"),
        ("KV__BACKEND", "redis://:tulip@a.test"),
        ("KV__BACKENDS", "a=redis://:tulip@a.test"),
        ("EVENT__BACKEND", "kafka://ann:tulip@a.test?prefix=a"),
        ("AUTH__ISSUER", "https://a.test"),
        ("TRACE__ZIPKIN", "https://a.test/tulip"),
        ("TRACE__OTLP", "https://a.test/tulip"),
        ("HTTP__TRUSTED_PROXIES", "10.0.0.1"),
        ("DISCOVERY__ALLOWED_NETWORKS", "10.0.0.0/8"),
    ],
)
def test_a_setting_with_stray_characters_is_refused(variable: str, value: str) -> None:
    Settings.load(environment={f"MICROOS_{variable}": value})

    for template, cause in STRAY.items():
        with pytest.raises(SettingsError, match=rf"{variable}\): .*{cause}") as caught:
            Settings.load(environment={f"MICROOS_{variable}": template.format(value)})
        assert "tulip" not in str(caught.value)


@pytest.mark.parametrize(("template", "cause"), STRAY.items())
def test_an_argument_with_stray_characters_is_refused(
    template: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = template.format("./shop")

    for words in (*FILE_OPTIONS, ("members", "--node"), ["backup"], ("schema", "a", "--output")):
        assert cause in usage_error(*words, path)
    for option in ("--data-dir", "--log-file", "--settings", "--join"):
        with pytest.raises(SystemExit):
            daemon.main([option, path, "--print-settings"])
        assert cause in capsys.readouterr().err
    with pytest.raises(SettingsError, match=cause):
        Settings(data_dir=Path(path))
    with pytest.raises(ValueError, match=cause):
        microos.log.setup(file=path)
    with pytest.raises(ValueError, match=cause):
        open_backend(template.format("sqlite:///shop.db"), 1)
    assert os.listdir() == []


@pytest.mark.parametrize(("template", "cause"), STRAY.items())
def test_each_of_several_nodes_is_checked(template: str, cause: str) -> None:
    nodes = f"./first,{template.format('./second')},./third"

    with pytest.raises(SettingsError, match=cause):
        microos.blocking.open(settings=Settings(node=nodes)).__enter__()


def test_a_seed_with_a_password_is_refused_without_showing_it() -> None:
    with pytest.raises(SettingsError, match="expected HOST:PORT") as caught:
        Settings.load(environment={"MICROOS_SEEDS": "ann:tulip@a.test:7946"})

    assert "tulip" not in str(caught.value)


@pytest.mark.parametrize("seeds", ["a:1 b:2", "my host:1", "10.0.0.5 :7946"])
def test_a_seed_with_a_space_is_refused(seeds: str) -> None:
    with pytest.raises(SettingsError, match="contains a space; separate addresses with commas"):
        Settings.load(environment={"MICROOS_SEEDS": seeds})
