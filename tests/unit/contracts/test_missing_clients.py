"""Two code bases that use each other's generated clients write their first contracts."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import TIMEOUT
from tests.support.terminal import Ended, microos

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SERVICE = """
import microos, pydantic
from app import client
from app.client import forward as their_forward

service = microos.Service("{own}")

class {own}Record(pydantic.BaseModel):
    id: int

class {own}Error(microos.RejectedError): ...

class Wrapper(pydantic.BaseModel):
    records: list[client.{other}Record]

class Extended(client.{other}Record):
    extra: int

service.publishes("{own}.done", {own}Record)
service.publishes("{own}.wrapped", Wrapper)

@service.rpc(raises=[{own}Error])
async def get() -> {own}Record:
    return await client.get()

@service.task
async def forward() -> client.{other}Record | None: ...

@service.rpc
async def extend(record: Extended) -> None: ...

@service.rpc(raises=[client.{other}Error])
async def fail() -> None: ...

@service.on(client.{other}_DONE)
async def notice(value: dict[str, int]) -> None: ...

@service.on(client.{other}_DONE, group="{own}", durable=True)
async def store(value: dict[str, int]) -> None: ...
"""


def write_contract(project: Path, *options: str) -> Ended:
    command = [sys.executable, "-B", "-c", "from microos._cli import main; main()"]
    command += ["schema", "app:service", "--output", "contract.json", *options]
    return subprocess.run(
        command, cwd=project, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )


def generate_client(provider: Path, caller: Path) -> None:
    output = str(caller / "app/client.py")
    assert microos("generate", str(provider / "contract.json"), "-o", output).returncode == 0


def test_services_that_import_each_others_clients_get_complete_contracts(tmp_path: Path) -> None:
    first, second = tmp_path / "A", tmp_path / "B"
    for own, other in (first, second), (second, first):
        (own / "app").mkdir(parents=True)
        (own / "app/__init__.py").write_text(SERVICE.format(own=own.name, other=other.name))

    assert "--allow-missing" in write_contract(first).stderr
    assert not (first / "contract.json").exists()

    warnings = write_contract(first, "--allow-missing", "app.client").stderr
    assert warnings.count("left out") == 6, warnings
    draft = json.loads((first / "contract.json").read_text())
    assert [*draft["endpoints"], *draft["events"], *draft["$defs"]] == ["get", "A.done", "ARecord"]

    generate_client(first, second)  # This client still lacks `forward`.
    assert "left out" not in write_contract(second, "--allow-missing", "app.client").stderr
    generate_client(second, first)
    assert write_contract(first).stderr == ""
    final = json.loads((first / "contract.json").read_text())
    assert final["endpoints"]["get"] == draft["endpoints"]["get"]
    assert final["subscriptions"]["store"]["topics"] == ["B.done"]
