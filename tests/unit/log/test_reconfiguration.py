"""Libraries that configure `logging` after `setup` has."""

import json
import subprocess
import sys

import pytest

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
