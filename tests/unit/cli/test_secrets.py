"""The cluster secret: from a private file, from MICROOS_SECRET, and from `microos keygen`."""

from pathlib import Path

import pytest

from microos._base.security.keyring import format_key, key_id, parse_keys
from microos._cli.commands import run
from microos._cli.daemon import main
from microos._cli.secrets import read_secret
from microos._kernel.net.system import SystemNetwork
from microos.errors import SettingsError
from tests.unit.admin.nodes import FakeNode, serving
from tests.unit.cli.commands import microos

A, B = b"a" * 32, b"b" * 32


def secret_file(directory: Path, text: str = format_key(A) + "\n", mode: int = 0o600) -> str:
    path = directory / "secret"
    path.write_text(text)
    path.chmod(mode)
    return str(path)


def test_a_private_file_is_read(tmp_path: Path) -> None:
    assert read_secret(secret_file(tmp_path)) == format_key(A)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o666])
def test_a_file_that_other_users_can_access_is_rejected(tmp_path: Path, mode: int) -> None:
    with pytest.raises(SettingsError, match=rf"\(mode {mode:04o}\); run chmod 600 /"):
        read_secret(secret_file(tmp_path, mode=mode))


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="no such file") as caught:
        read_secret(str(tmp_path / format_key(A)))

    assert format_key(A) not in str(caught.value)


def test_keygen_prints_a_valid_secret(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["keygen"]) == run(["keygen"]) == 0
    one, other = capsys.readouterr().out.split()

    assert one != other
    assert run(["keygen", "--json"]) == 0
    printed = capsys.readouterr().out
    assert len(parse_keys(one)[0]) == 32
    assert f'"id":{key_id(parse_keys(printed.split(chr(34))[3])[0])}' in printed


def test_a_node_reads_its_secret_from_a_file_and_does_not_print_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["--secret-file", secret_file(tmp_path), "--print-settings"])

    displayed = capsys.readouterr().out
    assert "# secret is set (redacted)" in displayed
    assert format_key(A) not in displayed


def test_an_invalid_secret_is_reported_without_showing_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--secret-file", secret_file(tmp_path, "hunter2")])

    assert caught.value.code == 2
    error = capsys.readouterr().err
    assert error.startswith("microos-node: secret: key 1 must be 32 bytes encoded as base64 or hex")
    assert "hunter2" not in error


@pytest.mark.proc
@pytest.mark.slow
async def test_the_secret_comes_from_the_option_or_the_environment(tmp_path: Path) -> None:
    async with serving(FakeNode(), SystemNetwork(), key=A) as address:
        command = ("services", "--json", "--node", str(address))
        from_file = await microos(*command, "--secret-file", secret_file(tmp_path))
        from_variable = await microos(*command, MICROOS_SECRET=format_key(A))
        without = await microos(*command)
        wrong = await microos(*command, MICROOS_SECRET=format_key(B))

    assert from_file.stdout == from_variable.stdout != b""
    assert (from_file.returncode, from_variable.returncode) == (0, 0)
    assert (without.returncode, wrong.returncode) == (5, 5)
    assert b"pass --secret-file FILE or set MICROOS_SECRET" in without.stderr
    assert format_key(B).encode() not in wrong.stderr
