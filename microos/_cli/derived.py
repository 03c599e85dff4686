"""Derives the commands of `microos` from the registry of admin operations.

| parameter | command line |
|---|---|
| positional, keyword-only | argument, option |
| `bool` | flag |
| `int` | integer within the bounds of its `Meta` |
| `float` | duration, such as `500ms`, `5m` or a number of seconds |
| `Literal` | choice |
| `tuple`, `Mapping` | can be repeated; a mapping takes NAME=VALUE |
| `Json` | JSON, or a string with `--text` |

`CliSyntax` annotations customize this mapping. Commands are built on demand, to keep startup fast.
"""

from __future__ import annotations

import inspect
import json
import re
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec

from microos._admin.operations import operations
from microos._admin.parameters import CliSyntax, parse_label
from microos._admin.registry import GROUPS, REQUIRED, AdminOperation, OperationParameter
from microos._cli import completion
from microos._cli.groups import Command, CommandGroup
from microos._cli.target import (
    CommandTarget,
    Duration,
    click,
    confirm,
    defaults,
    format_duration,
    global_options,
    prompt_secret,
)

ECHOED_VALUE_MAX = 60
"""Error messages truncate values to this many characters."""

LOCAL_COMMANDS: dict[str, click.Command] = {}
"""The commands that don't connect to a node."""

_custom: dict[str, click.Command] = {}


def custom(words: str) -> Callable[[Callable[..., Any]], None]:
    """Register a custom command, which receives a `CommandTarget` and may return an exit code.

    If an operation declares a command with the same name, the custom command inherits the
    operation's help text and parameters, in addition to its own click parameters.
    """

    def register(function: Callable[..., Any]) -> None:
        _custom[words] = click.command()(function)

    return register


class CommandTable(Mapping[str, click.Command]):
    """A lazily built mapping of the subcommands in the command group `prefix`."""

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix

    def __iter__(self) -> Iterator[str]:
        below = [
            each
            for each in (*LOCAL_COMMANDS, *_custom, *_declared_commands())
            if each.startswith(self._prefix)
        ]
        return iter({each.removeprefix(self._prefix).split()[0]: None for each in below})

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, name: str) -> click.Command:
        words, declared = self._prefix + name, _declared_commands()
        if words in LOCAL_COMMANDS:
            return LOCAL_COMMANDS[words]
        if words in declared or words in _custom:
            return _build_command(name, declared.get(words), _custom.get(words))
        subcommands: Any = CommandTable(f"{words} ")
        if not subcommands:
            raise KeyError(name)
        return CommandGroup(
            name, subcommands, words=words, help=_format_help(GROUPS.get(words, ""))
        )


def _declared_commands() -> dict[str, AdminOperation]:
    return {
        each.command or name.replace(".", " ").replace("_", "-"): each
        for name, each in operations().items()
        if each.command is not None
    }


def _format_help(docstring: str) -> str:
    """Prevent click from rewrapping paragraphs that contain indented lines, such as examples."""
    paragraphs = inspect.cleandoc(docstring).split("\n\n")
    return "\n\n".join(
        "\b\n" + each.replace("\n    ", "\n  ") if "\n  " in each else each for each in paragraphs
    )


def _build_command(
    name: str, operation: AdminOperation | None, own: click.Command | None
) -> click.Command:
    extras = own.params if own else []
    replaced = {each.name for each in extras}
    parameters = operation.parameters.values() if operation else ()
    syntaxes = [_CommandParameter(each) for each in parameters if each.name not in replaced]
    syntaxes = [each for each in syntaxes if not each.cli.hidden]
    params = [each.declare() for each in syntaxes if not each.cli.prompt] + extras
    if values := [each.metavar for each in syntaxes if each.is_json]:
        help = f"Treat {' and '.join(values)} as a plain string rather than JSON."
        params.append(click.Option(["--text", "as_text"], is_flag=True, help=help))
    if operation and operation.confirm:
        params.append(
            click.Option(["--yes", "-y"], is_flag=True, help="Don't ask for confirmation.")
        )
    params += [each for each in global_options() if each.name not in replaced]

    def run(**arguments: Any) -> int | None:
        target = CommandTarget(*map(arguments.pop, CommandTarget._fields))
        as_text = arguments.pop("as_text", False)
        for each in syntaxes:
            arguments[each.name] = each.convert(arguments.get(each.name), as_text)
        if operation and operation.check:
            try:
                operation.check(defaults(operation.name) | arguments)
            except ValueError as error:
                raise click.UsageError(str(error)) from error
        if operation and operation.confirm:
            is_confirmed = arguments.pop("yes")
            if not is_confirmed and operation.confirm_if(arguments):
                confirm(operation.confirm.format(node=target.only_node(), **arguments))
        if own and own.callback:
            code: int | None = own.callback(target, **arguments)
            return code
        assert operation is not None
        target.run(operation.name, **arguments)
        return None

    docstring = operation.description if operation else own and own.help
    return Command(name, callback=run, params=params, help=_format_help(docstring or ""))


class _CommandParameter:
    """The command-line syntax of one parameter of an operation."""

    def __init__(self, parameter: OperationParameter) -> None:
        self._parameter = parameter
        self.name = parameter.name
        self._type, self._bounds, self.cli = _unwrap(parameter.type)
        self._container = get_origin(self._type)
        self._is_mapping = self._container in (dict, Mapping)
        self._is_repeated = self._is_mapping or self._container is tuple
        if self._container is tuple:
            self._type, self._bounds, _ = _unwrap(get_args(self._type)[0])
        self.is_json = self._type is Any
        self._has_json_values = self._is_mapping and get_args(self._type)[1] is Any
        self.metavar = self.cli.metavar or ("NAME=VALUE" if self._is_mapping else self.name.upper())

    def declare(self) -> click.Parameter:
        name, _, default, is_positional, help = self._parameter
        settings: dict[str, Any] = {"type": self._click_type(), "required": default is REQUIRED}
        if self.cli.complete:
            settings["shell_complete"] = getattr(completion, self.cli.complete)
        is_choice = get_origin(self._type) is Literal
        if is_positional:
            metavar = self.metavar if default is REQUIRED else f"[{self.metavar}]"
            settings["metavar"] = None if is_choice else metavar + "..." * self._is_repeated
            return click.Argument([name], nargs=-1 if self._is_repeated else 1, **settings)
        flags = [self.cli.flag or f"--{name.replace('_', '-')}", name]
        if self._type is bool:
            return click.Option(flags, is_flag=True, help=help)
        if self._is_repeated:
            help += " Can be repeated."
        elif default and default is not REQUIRED and "Default" not in help:
            help += f" Default: {format_duration(default) if self._type is float else default}."
        if self.cli.metavar or self._is_mapping:
            settings["metavar"] = self.metavar
        elif self._type is int:
            settings["metavar"] = "N"
        return click.Option(flags, multiple=self._is_repeated, help=help.strip(), **settings)

    def convert(self, given: Any, as_text: bool) -> Any:
        """Convert the value that click parsed into the operation's argument."""
        if self.cli.prompt:
            return prompt_secret(self.cli.prompt)
        if given is None or given == ():
            return self._parameter.default
        if self.is_json and self._is_repeated:
            numbered = enumerate(given, 1)
            return [parse_json(f"{self.metavar} {n}", word, text=as_text) for n, word in numbered]
        if self.is_json:
            return parse_json(self.metavar, given, text=as_text)
        if self._has_json_values and not self.cli.parse:
            return {name: parse_json(name, word, text=as_text) for name, word in given}
        return dict(given) if self._is_mapping else given

    def _click_type(self) -> Any:
        bounds = self._bounds
        if self.cli.parse or self._is_mapping:
            return word_type(self.cli.parse or parse_label)
        if get_origin(self._type) is Literal:
            return click.Choice(get_args(self._type))
        if self._type is int and not bounds:
            return int
        if self._type in (int, float):
            number = click.IntRange if self._type is int else Duration
            return number(bounds.get("ge", bounds.get("gt")), bounds.get("le"), "gt" in bounds)
        if "pattern" in bounds:
            return word_type(partial(_require_match, bounds["pattern"]))
        return word_type(nonempty) if bounds.get("min_length") else str


def _unwrap(annotation: Any) -> tuple[Any, dict[str, Any], CliSyntax]:
    """Strip `Annotated` and `| None`, returning the type, its constraints and its `CliSyntax`."""
    if get_origin(annotation) in (Union, UnionType):
        annotation = next(each for each in get_args(annotation) if each is not NoneType)
    bare, *annotations = (
        get_args(annotation) if get_origin(annotation) is Annotated else [annotation]
    )
    bounds = {
        name: getattr(each, name)
        for each in annotations
        for name in ("ge", "gt", "le", "min_length", "pattern")
        if getattr(each, name, None) is not None
    }
    return (
        bare,
        bounds,
        next((each for each in reversed(annotations) if isinstance(each, CliSyntax)), CliSyntax()),
    )


def word_type(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Wrap `parse` as a click type that reports `ValueError` as a usage error."""

    def text(word: str) -> Any:
        try:
            return parse(word)
        except ValueError as error:
            raise click.BadParameter(str(error)) from error

    return text


def nonempty(word: str) -> str:
    if not word:
        raise ValueError("the value must not be empty")
    return word


def _require_match(pattern: str, word: str) -> str:
    if not re.search(pattern, word):
        raise ValueError(f"expected a value matching {pattern}, got {word!r}")
    return word


def parse_json(name: str, value: str, *, text: bool) -> Any:
    """Decode the JSON given for the argument `name`, reading standard input if it is `-`.

    Args:
        text: If true (`--text`), return the string without decoding it.

    Raises:
        UsageError: If the value isn't valid JSON. The error message explains how to pass a string.
    """
    if value == "-":
        value = sys.stdin.buffer.read().decode("utf-8", "surrogateescape").removesuffix("\n")
    if text:
        return value
    try:
        return msgspec.json.decode(value.encode("utf-8", "surrogateescape"))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if len(value) > ECHOED_VALUE_MAX:
            excerpt, quoted = f"{value[:ECHOED_VALUE_MAX]}...", "it in double quotes"
        else:
            excerpt, quoted = value, shlex.quote(json.dumps(value, ensure_ascii=False))
        raise click.UsageError(
            f"{name} is not valid JSON: {excerpt} ({error}). To pass a string, write {quoted} or "
            "add --text."
        ) from error
