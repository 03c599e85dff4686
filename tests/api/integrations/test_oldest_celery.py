"""The bridge's tests pass on the oldest Celery that the extra allows.

To run some of them by hand, put `build/servers/oldest-celery` on `PYTHONPATH`.
"""

import faulthandler
import os
import subprocess
import sys
from importlib.metadata import distributions

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.support.environments import PROJECT, ROOT, matching
from tests.support.servers.programs import SERVERS, missing

pytestmark = [pytest.mark.srv, pytest.mark.proc]

PACKAGES = SERVERS / "oldest-celery"


@pytest.mark.parametrize("module", matching("tests/**/test_celery*.py"))
def test_the_bridge_works_with_the_oldest_celery(module: str) -> None:
    installed = [each.version for each in distributions(name="celery", path=[str(PACKAGES)])]
    if not installed:
        missing("oldest-celery")
    extra = map(Requirement, PROJECT["optional-dependencies"]["celery"])
    (minimum,) = next(each.specifier for each in extra if each.name == "celery")
    assert Version(installed[0]) == Version(minimum.version), "fetch oldest-celery again"
    faulthandler.dump_traceback_later(1500.0, exit=True, file=sys.__stderr__ or sys.stderr)

    # The tests' own environments link to the distributions that they find on this path.
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", module],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(PACKAGES)},
        check=False,
    )

    assert done.returncode == 0
