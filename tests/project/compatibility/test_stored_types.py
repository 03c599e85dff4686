"""A stored type can't change without a new format and its fixtures."""

from difflib import unified_diff

import msgspec
import pytest

import stored_types
from microos._kernel.storage.files import FORMAT
from microos.raft import entry

ADVICE = f"""\
A stored type has changed. If format {FORMAT} has been released, raise `FORMAT`, convert old data
in microos/_kernel/formats, and save the new format's fixtures. That isn't needed for a new name.
Then run `.venv/bin/python tools/stored_types.py`.
"""


def changes():
    saved = (stored_types.FIXTURES / str(FORMAT) / "types.json").read_text()
    current = stored_types.describe_current()
    return "\n".join(unified_diff(saved.splitlines(), current.splitlines(), lineterm=""))


def test_the_stored_types_are_those_of_the_current_format():
    difference = changes()
    assert not difference, ADVICE + difference


@pytest.mark.parametrize(
    "fields",
    [
        [("term", int, 0), ("vote", str, ""), ("commit", float, 0)],
        [("term", int, 0), ("vote", str, ""), ("commit", int, 1)],
        [("commit", int, 0), ("vote", str, ""), ("term", int, 0)],
        [("term", int, 0), ("vote", str, ""), ("commit", int, 0), ("extra", int, 0)],
    ],
    ids=["type", "default", "order", "appended"],
)
def test_a_changed_field_is_noticed(fields):
    def described(hint):
        description = stored_types.Description()
        description.of(hint)
        return description.structs

    def hard_state(fields):
        return msgspec.defstruct("HardState", fields, array_like=True)

    unchanged = [("term", int, 0), ("vote", str, ""), ("commit", int, 0)]
    assert described(hard_state(unchanged)) == described(entry.HardState)
    assert described(hard_state(fields)) != described(entry.HardState)


@pytest.mark.parametrize("format", range(1, FORMAT + 1))
def test_each_format_has_its_fixtures(format):
    folder = stored_types.FIXTURES / str(format)
    assert list(folder.glob("*.tar.xz")), f"save a data directory of format {format} in {folder}"


@pytest.mark.parametrize("format", range(1, FORMAT))
def test_each_earlier_format_has_a_description_of_its_commands(format):
    assert (stored_types.COMMANDS / f"{format}.json").exists(), (
        f"run `.venv/bin/python tools/stored_types.py {format} CHECKOUT` on its last release"
    )
