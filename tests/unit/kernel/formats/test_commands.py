"""The descriptions of the old commands accept what their own releases accepted."""

import pytest

from microos._base.encoding.codec import encode
from microos._kernel.formats.commands import OldCommands

FORMATS = {format: OldCommands(format) for format in range(1, 7)}


def report(outcome, fence=1):
    return [1, [[7, "id", "shop.ship", fence, [outcome]]], 0.0]


@pytest.mark.parametrize(
    ("state_machine", "command", "formats"),
    [
        (0, [2, 5], [1, 2]),  # It closed one session, and later several.
        (0, [2, [5]], [3, 4, 5, 6]),
        (2, [1, "", "shop", b"\x80"], [1, 2, 3, 4, 5, 6]),
        (2, [1, "", "shop"], []),
        (2, [99], []),
        (13, report("mismatched"), [3, 4]),
        (13, report("unfit"), [4, 5, 6]),
        (13, report("succeeded", fence=-1), []),
        (99, [1], []),
    ],
)
def test_a_command_is_well_formed_in_its_own_formats(state_machine, command, formats):
    body = encode(command)
    accepting = [each for each in FORMATS if FORMATS[each].is_well_formed(state_machine, body)]
    assert accepting == formats


@pytest.mark.parametrize("format", FORMATS)
def test_no_state_machine_accepts_garbage(format):
    assert not any(FORMATS[format].is_well_formed(number, b"\xc1") for number in range(20))
