"""Config commands replay under the limit on values that their own format had."""

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._kernel.formats.format3 import Conversion
from microos._kernel.formats.step import StoredKeys
from microos.config._state_machine import ConfigStateMachine
from microos.raft.entry import CommandStamp, LogCommand

STAMP = CommandStamp(1, 2, 1, 0)
LARGE = encode({"values": [0] * (limits.DOCUMENT_VALUES_MAX + 1)})
PUT = [1, "", "shop", LARGE]
PATCH = [2, "", "shop", ["sizes"], LARGE]
OPTIONS = [None, "ann", 0, ""]


def is_stored(body):
    config = ConfigStateMachine()
    config.apply(1, body, STAMP)
    return config.get("", "shop") is not None


def converted(items):
    command = LogCommand(ConfigStateMachine.number, 1, 1, 0, encode(items))
    return Conversion(StoredKeys("", ())).command(command, STAMP).body


@pytest.mark.parametrize("command", [PUT, PATCH], ids=["put", "patch"])
def test_only_the_entries_of_format_3_may_exceed_the_limit(command):
    assert is_stored(converted([*command, *OPTIONS]))
    assert is_stored(converted(command))
    assert not is_stored(converted([*command, *OPTIONS, True]))
    assert not is_stored(encode([*command, *OPTIONS]))


def test_a_patch_of_format_4_needs_no_conversion():
    # A directory of format 5 or 6 may have one, and those aren't converted.
    assert is_stored(encode([2, "", "shop", ["size"], encode(1), *OPTIONS, True]))
