"""What the previous release has stored on an engine works in this one, without an operator."""

import os
import subprocess
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path

import pytest

from tests.support import previous_release
from tests.support.servers.caches import private
from tests.support.servers.databases import running

pytestmark = [pytest.mark.proc, pytest.mark.slow]

APPLICATION = Path(__file__).with_name("engine_data_app.py")

Upgrade = Callable[[str, str], None]


@pytest.fixture(scope="module")
def old_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous_release.unpack("microos", tmp_path_factory.mktemp("release"))


@pytest.fixture
def upgrade(old_package: Path, tmp_path: Path) -> Upgrade:
    """Return a function that writes with the old release, and checks with this one."""

    def run(kind: str, url: str) -> None:
        for step, package in (("write", old_package), ("check", previous_release.ROOT / "microos")):
            inherited = {
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("MICROOS_", "PYTEST_"))
            }
            done = subprocess.run(
                [sys.executable, APPLICATION, step, kind, url],
                cwd=tmp_path,
                env=inherited | {"PYTHONPATH": str(package.parent)},
                capture_output=True,
                text=True,
                timeout=240,
            )
            assert done.returncode == 0, f"{step}: {done.stderr}"
            assert Path(done.stdout.strip()) == package

    return run


def test_buckets_on_redis(upgrade: Upgrade, redis_url: str) -> None:
    upgrade("buckets", private(redis_url))


def test_a_cache_on_memcached(upgrade: Upgrade, memcached_url: str) -> None:
    upgrade("cache", private(memcached_url))


@pytest.mark.parametrize("kind", ["tables", "outbox"])
def test_sqlite(upgrade: Upgrade, kind: str) -> None:
    upgrade(kind, "sqlite:///shop.db")


@pytest.mark.srv
@pytest.mark.parametrize(
    ("name", "kind"),
    [("postgresql", "buckets"), *product(["postgresql", "mariadb"], ["tables", "outbox"])],
)
def test_a_sql_server(upgrade: Upgrade, name: str, kind: str) -> None:
    with running(name) as server:
        upgrade(kind, server.url)


@pytest.mark.srv
@pytest.mark.java
@pytest.mark.parametrize("name", ["cassandra", "opensearch", "elasticsearch"])
def test_tables_without_sql(upgrade: Upgrade, name: str) -> None:
    with running(name) as server:  # A shared one would already have this release's metadata.
        upgrade("tables", server.url)


def test_events_on_kafka(upgrade: Upgrade, kafka: str) -> None:
    upgrade("events", kafka)
