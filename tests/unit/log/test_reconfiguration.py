"""Libraries that configure `logging` after microos has."""

import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config

ALEMBIC_INI = """
[loggers]
keys = root
[handlers]
keys = console
[formatters]
keys =
[logger_root]
level = WARNING
handlers = console
[handler_console]
class = StreamHandler
"""

ROOT = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"level": "WARNING", "handlers": ["console"]},
}


@pytest.mark.parametrize(
    "configure",
    [
        f"fileConfig(io.StringIO({ALEMBIC_INI!r}))",
        f"dictConfig({ROOT})",
        "logging.basicConfig(force=True, level='ERROR')",
    ],
    ids=["fileConfig", "dictConfig", "basicConfig"],
)
def test_each_line_is_still_written_once(configure, tmp_path):
    file = tmp_path / "shop.json"
    code = f"""
import io, logging
from logging.config import dictConfig, fileConfig
from microos import log
ours, plain, muted = log.get("shop"), logging.getLogger("plain"), logging.getLogger("muted")
muted.disabled = True
log.setup(file={str(file)!r})
for _ in range(2):
    {configure}
ours.info("structured")
plain.info("ordinary")
muted.error("silenced")
"""

    result = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True
    )

    messages = [json.loads(line)["message"] for line in file.read_text().splitlines()]
    assert messages == ["structured", "ordinary"]
    assert [result.stderr.count(each) for each in (*messages, "silenced")] == [1, 1, 0]


MIGRATING = """
import logging, signal, microos

shop = microos.Service("shop")
logger = logging.getLogger("shop")

def migrate():
    from alembic import command, config
    command.upgrade(config.Config("alembic.ini"), "head")

@shop.task
def migrate_in_child() -> None:
    migrate()
    logger.info("child-info")
    logger.error("child-error")

@shop.rpc
def fail() -> None:
    raise ValueError("handler-failure")

def use(node):
    try:
        node.call(fail)
    except microos.errors.RemoteError:
        pass
"""


@pytest.fixture
def run_with_alembic(tmp_path, monkeypatch):
    """Run Python beside the script that Alembic generates, and return all that it prints."""
    command.init(Config(tmp_path / "alembic.ini"), str(tmp_path / "migrations"))
    monkeypatch.setenv("MICROOS_KV__REQUIRE_DATA_DIR", "false")
    ini = tmp_path / "alembic.ini"
    ini.write_text(re.sub(r"(?m)^sqlalchemy.url.*", "sqlalchemy.url = sqlite://", ini.read_text()))

    def run(code, *arguments):
        (tmp_path / "shop.py").write_text(MIGRATING + textwrap.dedent(code))
        result = subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    return run


@pytest.mark.slow
@pytest.mark.proc
@pytest.mark.parametrize(("before", "after"), [("migrate()", "pass"), ("pass", "migrate()")])
def test_the_node_logs_after_a_migration_even_without_setup(before, after, run_with_alembic):
    code = f"""
    from microos.blocking import open
    logging.getLogger("microos")
    if __name__ == "__main__":
        {before}
        with open(shop) as node:
            {after}
            use(node)
    """

    assert run_with_alembic(code, "shop.py").count("service.handler_failed") == 1


@pytest.mark.slow
@pytest.mark.proc
def test_a_child_logs_each_line_once_after_a_migration(run_with_alembic):
    code = """
    if __name__ == "__main__":
        microos.log.setup()
        with microos.blocking.open(shop) as node:
            node.tasks.enqueue(migrate_in_child).result(timeout=50)
    """

    printed = run_with_alembic(code, "shop.py")

    assert [printed.count("child-info"), printed.count("child-error")] == [1, 1]


@pytest.mark.slow
@pytest.mark.proc
def test_microos_run_keeps_its_logs_after_a_migration_in_a_hook(run_with_alembic):
    code = """
    @shop.lifespan
    async def start():
        migrate()
        logger.info("parent-info")
        logger.error("parent-error")
        signal.raise_signal(signal.SIGTERM)
        yield
    """

    printed = run_with_alembic(
        code, str(Path(sys.executable).with_name("microos")), "run", "shop:shop"
    )

    assert [printed.count("shop: parent-info"), printed.count("parent-error")] == [1, 1]


@pytest.mark.slow
@pytest.mark.proc
@pytest.mark.parametrize(
    ("on_import", "line"),
    [
        ("migrate()", "shop: parent-info"),
        ("logging.basicConfig(force=True, level=20, format='own %(message)s')", "own parent-info"),
    ],
)
def test_only_the_application_replaces_the_logs_of_microos_run(on_import, line, run_with_alembic):
    code = f"""
    {on_import}

    @shop.lifespan
    async def start():
        logger.info("parent-info")
        signal.raise_signal(signal.SIGTERM)
        yield
    """

    printed = run_with_alembic(
        code, str(Path(sys.executable).with_name("microos")), "run", "shop:shop"
    )

    assert [printed.count(line), printed.count("parent-info")] == [1, 1]
