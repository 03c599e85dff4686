"""Generates the reference pages and microos/blocking.pyi. Run it with `make docs`.

The CLI reference is built from the commands' help text, the catalogs from declarations and
docstrings (`catalogs.py`), the Python reference's signatures from the source (`signatures.py`), the
evidence for the guarantees from the tests' markers (`evidence.py`), and the stub from the node's
methods (`blocking_stub.py`). `tests/project/test_docs.py` fails if any of them is out of date.
"""

import argparse
import inspect
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import click

import blocking_stub
import catalogs
import evidence
import signatures
from microos._cli import daemon as node
from microos._cli import dev, old_secret, recover, run
from microos._cli.commands import cli
from microos._cli.runners import RUNNERS

ROOT = Path(__file__).parents[1]

SETTINGS = """\
# Settings

Generated from `microos/settings/` by `make docs`. Do not edit.

A node reads its settings once, at startup. If any are invalid, it reports every error and exits.
Settings are loaded from the following sources, with later sources taking precedence:

1. **Preset**: `local`, `lan` or `wan`. The default is `local` if the node is bound to a loopback
   address, and `lan` otherwise.
2. **File**: `microos.toml` in the working directory, or the file given with `--settings FILE`.
3. **Environment**: variables such as `MICROOS_BIND` and `MICROOS_RAFT__VOTERS`. A double underscore
   separates a section from its field, and commas separate list items.
4. **Arguments**: `microos-node` options, or arguments to `Settings.load()`.

Durations are in seconds, unless you add a unit as in `500ms`, `5m` or `1h`.

The file is UTF-8, with or without a byte order mark, and at most 1 MiB. A path or an address is
refused if it contains a control character, or starts or ends with a quote or a space. An empty
secret is refused too, so unset `MICROOS_SECRET` to run without one.

In Python, `Settings.local()`, `Settings.lan()` and `Settings.wan()` use only the preset and their
arguments.

`microos-node --print-settings` prints all settings with their effective values for the current
environment. The output is a valid `microos.toml`.

## Presets

Choose a preset with `preset` in the file, or with `MICROOS_PRESET`. The defaults on this page are
those of `lan`, followed by those of the other presets where they differ. A preset also tunes
the protocols' internals, such as gossip timing and snapshot thresholds, which have no settings.

{entries}
"""

COMMANDS = """\
# Command-line reference

Generated from `microos/_admin/operations` and `microos/_cli` by `make docs`. Do not edit.

`microos-node` runs a standalone node. `microos` is the CLI for inspecting and administering a
running cluster; install it with `pip install '.[cli]'` in a checkout of the repository.
`microos completion` sets up shell completion for commands, options and names.

## Conventions

- **Values** are JSON, so a string needs double quotes, as in `'"book"'`. With `--text`, values are
  treated as plain strings instead. `-` reads a value of up to 8 MiB from standard input.
- **Files and standard input** are UTF-8. A piped value or password loses only a byte order mark
  and one final line ending. An empty secret is refused, and so is a new password of several lines.
- **Durations** accept a unit suffix, as in `500ms`, `5m`, `1h30m` or `7d`. The default unit is
  seconds.
  `--since` and `--until` accept a relative duration, an ISO 8601 timestamp or a Unix time.
- **Node and trace IDs** can be abbreviated to any unique prefix of at least four digits.
- **Destructive commands** ask for confirmation. Pass `--yes` or `-y` to skip the prompt. In
  non-interactive use, `--yes` is required.
- **Output** is written to standard output, and errors and warnings to standard error. When output
  is piped, tables are printed with one line per row and without truncation. `--json` prints one
  JSON value per line.
- **Stored text is escaped**, so a key with a line break or a control character can't forge a line
  or control your terminal. Escaped JSON has the same value. For exact keys and names, use `--json`.

## Exit codes

| Exit code of `microos` | Meaning |
|---|---|
| 0 | Success. |
| 1 | General error, such as a key or other resource that doesn't exist. |
| 2 | Invalid usage or settings. |
| 3 | Unavailable: nothing was changed, so it is safe to retry. |
| 4 | Uncertain: the change may have been applied. |
| 5 | Rejected: retrying won't help. |

## Global options

All commands except `run` and `dev` accept these options, before or after the command's name:

{shared}

{commands}
"""


def settings_manual() -> str:
    """Return the text of docs/reference/settings.md."""
    return SETTINGS.format(entries="\n\n".join(catalogs.setting_entries()))


def command_manual() -> str:
    """Return the text of docs/reference/cli.md."""
    sections = ["## microos-node", *program_section(node.parser())]
    sections += ["## microos-node recover", *program_section(recover.parser())]
    sections += ["## microos-node secret", *program_section(old_secret.parser())]
    sections += ["## microos run", *program_section(run.parser())]
    sections += ["## microos dev", *program_section(dev.parser())]
    shared = [option for p in cli.commands["overview"].params if (option := option_of(p))]
    confirmation = ("--yes -y", "Don't ask for confirmation.")  # The conventions explain it.
    sections += command_sections("microos", cli, [*shared, confirmation])
    return COMMANDS.format(shared=table(shared), commands="\n\n".join(sections))


def program_section(program: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the description, options and examples of a command that has no subcommands."""
    yield program.description or ""
    options = [
        (" ".join([*action.option_strings, metavar(action)]).strip(), action.help or "")
        for action in program._actions
        if action.help != argparse.SUPPRESS
    ]
    yield table(options)
    yield f"```text\n{program.epilog}```"


def metavar(action: argparse.Action) -> str:
    """Return the placeholder for an option's value, or "" for a flag."""
    if action.nargs == 0:
        return ""
    if action.choices is not None:
        return "/".join(str(choice) for choice in action.choices)
    return str(action.metavar or action.dest.upper())


def command_sections(
    name: str, command: click.Command, shared: list[tuple[str, str]]
) -> Iterator[str]:
    """Yield a command's heading, help and non-global options, then recurse into subcommands."""
    places = [p.make_metavar(click.Context(command)) for p in command.params if is_argument(p)]
    yield f"## {name}"
    if places:
        yield f"Usage: `{' '.join([name, *places])}`"
    yield "\n\n".join(paragraphs(inspect.cleandoc(command.help or "")))
    options = [option for p in command.params if (option := option_of(p))]
    if options := [option for option in options if option not in shared]:
        yield table(options)
    if isinstance(command, click.Group):
        for each in sorted(set(command.commands) - set(RUNNERS)):
            yield from command_sections(f"{name} {each}", command.commands[each], shared)


def is_argument(parameter: click.Parameter) -> bool:
    return isinstance(parameter, click.Argument)


def option_of(parameter: click.Parameter) -> tuple[str, str] | None:
    """Return an option's syntax and help text, or None if it is undocumented."""
    if not isinstance(parameter, click.Option) or parameter.help is None:
        return None
    value = "" if parameter.is_flag else f" {parameter.metavar or parameter.type.name.upper()}"
    shown = parameter.show_default and parameter.default is not None
    default = f" Default {parameter.default}." if shown else ""
    return f"{' '.join(parameter.opts)}{value}", f"{parameter.help}{default}"


def paragraphs(text: str) -> Iterator[str]:
    """Yield the paragraphs of a help text, turning click's no-wrap ones into code blocks."""
    for paragraph in text.split("\n\n"):
        if paragraph.startswith("\b"):
            yield "```text\n" + paragraph.removeprefix("\b").strip("\n") + "\n```"
        else:
            yield paragraph


def table(rows: list[tuple[str, str]]) -> str:
    """Return (syntax, help text) pairs as a Markdown table."""
    lines = [f"| `{syntax}` | {text.replace('|', '/')} |" for syntax, text in rows]
    return "\n".join(["| Option | Description |", "|---|---|", *lines])


GENERATORS: dict[str, Callable[[], str]] = {
    "docs/reference/settings.md": settings_manual,
    "docs/reference/cli.md": command_manual,
    "docs/reference/metrics-catalog.md": catalogs.metrics_catalog,
    "docs/reference/error-catalog.md": catalogs.error_catalog,
    "docs/internals/evidence.md": evidence.page,
    "microos/blocking.pyi": blocking_stub.stub,
    **{
        str(page.relative_to(ROOT)): partial(signatures.with_signatures, page)
        for page in sorted((ROOT / "docs/reference/python").glob("*.md"))
        if "\n::: " in page.read_text(encoding="utf-8")
    },
}


def main() -> None:
    """Write all generated files."""
    for name, text in GENERATORS.items():
        (ROOT / name).write_text(text(), encoding="utf-8")
        sys.stdout.write(f"{name}\n")


if __name__ == "__main__":
    main()
