import sys
from collections.abc import Iterator
from importlib.util import module_from_spec, spec_from_file_location
from typing import Any

import pytest

from microos._contracts.document import format_contract
from microos._contracts.validation import parse_contract
from microos.service._contract import describe


@pytest.fixture(scope="session")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The module that is generated from the text of the zoo's contract."""
    from microos._contracts.generator import generate_client
    from tests.unit.contracts import zoo

    contract = parse_contract(format_contract(describe(zoo.service)).encode(), "zoo.json")
    path = tmp_path_factory.mktemp("client") / "zoo_client.py"
    path.write_text(generate_client(contract))
    spec = spec_from_file_location("zoo_client", path)
    assert spec is not None and spec.loader is not None
    module = sys.modules["zoo_client"] = module_from_spec(spec)
    spec.loader.exec_module(module)
    yield module
    del sys.modules["zoo_client"]
