"""The package works without its source files, its metadata and a directory of its own."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import microos
from microos._admin.operations import operations

PACKAGE = Path(microos.__file__).parent

APPLICATION = """
import importlib.metadata, sys

def no_metadata(name):
    raise importlib.metadata.PackageNotFoundError(name)

importlib.metadata.version = no_metadata
sys.path.insert(0, sys.argv[1])

import microos
from microos._admin.operations import operations
from microos._admin.web import endpoint
from microos._admin.console import pages
from microos.http import _openapi

assert microos.__file__.endswith(".pyc"), microos.__file__
assert "voters = " in microos.Settings().explain()
assert "pages/nodes.js" in pages.Console()._files
document = _openapi.document(endpoint.bindings(), {}, "shop", "/")
assert document["info"]["version"] == microos.__version__
print(*operations())
"""


@pytest.mark.slow
def test_the_package_runs_from_a_zip_file_of_bytecode(tmp_path: Path) -> None:
    archive = tmp_path / "application.zip"
    with zipfile.PyZipFile(str(archive), "w") as contents:
        contents.writepy(str(PACKAGE))
        for path in (PACKAGE / "_admin/console/static").rglob("*"):
            contents.write(path, path.relative_to(PACKAGE.parent))

    command = [sys.executable, "-c", APPLICATION, str(archive)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.split() == list(operations())
