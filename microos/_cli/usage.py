"""The argument parser of the commands that run a node, whose errors quote no secrets."""

import argparse
from typing import Any, NoReturn

from microos._base.python.quoting import without_passwords

_UNRECOGNIZED = "unrecognized arguments: "


class OptionParser(argparse.ArgumentParser):
    def __init__(self, **options: Any) -> None:
        # `--secret KEY` would be taken for `--secret-file KEY`, whose error names the file.
        super().__init__(allow_abbrev=False, **options)

    def error(self, message: str) -> NoReturn:
        if message.startswith(_UNRECOGNIZED):
            # A stray word may be the password that belongs to a misspelled option.
            words = message.removeprefix(_UNRECOGNIZED).split()
            shown = [word.partition("=")[0] if word.startswith("--") else "..." for word in words]
            message = _UNRECOGNIZED + " ".join(shown)
        super().error(without_passwords(message))
