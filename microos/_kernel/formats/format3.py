"""Converts format 3 to format 4, which limited the number of values in a config document.

The tasks keep their entries, which `tasks4` replays. A directory of format 4 may still have entries
of format 3, so this step sees the commands of both, and leaves those of format 4 as they are.
"""

import msgspec
from msgspec import Raw
from msgspec.msgpack import decode

from microos._base.encoding.codec import encode
from microos._kernel.formats.step import Step
from microos.raft.entry import CommandStamp, LogCommand

_CONFIG = 2

_LENGTHS = {1: 8, 2: 9}
"""By tag, the number of items of `PutDocument` and `PatchDocument` before `limits_values`."""

_DEFAULTS = (None, "", 0, "")
"""Those of the last of these items: `if_version`, `author`, `hlc` and `reason`."""


class Conversion(Step):
    def command(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        if command.state_machine != _CONFIG:
            return command
        items = decode(command.body, type=list[Raw])
        length = _LENGTHS.get(decode(items[0]))
        if length is None or len(items) > length:
            return command
        # A large document was accepted then, so the limit mustn't reject it now.
        omitted = _DEFAULTS[len(_DEFAULTS) - (length - len(items)) :]
        return msgspec.structs.replace(command, body=encode([*items, *omitted, False]))
