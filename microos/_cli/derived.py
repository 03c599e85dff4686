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

import inspect
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec

from microos._admin.operations import operations
from microos._admin.parameters import CliSyntax, parse_label
from microos._admin.registry import GROUPS, REQUIRED, AdminOperation, OperationParameter
from microos._base import limits
from microos._base.encoding.json_text import decode_json, describe_repeated_key
from microos._base.encoding.text import decode_text, without_line_ending
from microos._base.failures.excerpts import quoted
from microos._base.ordered_set import OrderedSet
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
    read_standard_input,
    usage_errors,
)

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
        all_commands = (*LOCAL_COMMANDS, *_custom, *_declared_commands())
        # A group appears once for each of its subcommands, so this is an ordered set.
        names: OrderedSet[str] = OrderedSet()
        for words in all_commands:
            if words.startswith(self._prefix):
                next_word = words.removeprefix(self._prefix).split()[0]
                names.add(next_word)
        return iter(names)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, name: str) -> click.Command:
        words = self._prefix + name
        declared = _declared_commands()
        if words in LOCAL_COMMANDS:
            return LOCAL_COMMANDS[words]
        if words in declared or words in _custom:
            return _DerivedCommand(declared.get(words), _custom.get(words)).build(name)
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


class _DerivedCommand:
    """A command that is made from an admin operation, a custom command, or both.

    If there are both, the custom command runs instead of the operation, and its parameters replace
    the operation's parameters and the global options of the same name.
    """

    def __init__(
        self, operation: AdminOperation | None, custom_command: click.Command | None
    ) -> None:
        self._operation = operation
        self._custom_command = custom_command
        self._custom_params = custom_command.params if custom_command else []
        self._replaced = {param.name for param in self._custom_params}
        self._parameters: list[_CommandParameter] = []
        """The operation's parameters that the user supplies, on the command line or at a prompt."""
        if operation is not None:
            for declared in operation.parameters.values():
                if declared.name in self._replaced:
                    continue
                parameter = _CommandParameter(declared)
                if not parameter.cli.hidden:
                    self._parameters.append(parameter)

    def build(self, name: str) -> click.Command:
        if self._operation is not None:
            docstring = self._operation.description
        else:
            assert self._custom_command is not None
            docstring = self._custom_command.help or ""
        params = self._click_params()
        return Command(name, callback=self._run, params=params, help=_format_help(docstring))

    def _click_params(self) -> list[click.Parameter]:
        params = [each.declare() for each in self._parameters if not each.cli.prompt]
        params += self._custom_params
        json_metavars = [each.metavar for each in self._parameters if each.is_json]
        if json_metavars:
            help = f"Treat {' and '.join(json_metavars)} as a plain string rather than JSON."
            params.append(click.Option(["--text", "as_text"], is_flag=True, help=help))
        if self._operation and self._operation.confirm:
            help = "Don't ask for confirmation."
            params.append(click.Option(["--yes", "-y"], is_flag=True, help=help))
        params += [option for option in global_options() if option.name not in self._replaced]
        return params

    def _run(self, /, **arguments: Any) -> int | None:
        # The global options, `--text` and `--yes` are taken out of `arguments` along the way, which
        # leaves what the operation or the custom command expects.
        target = CommandTarget(**{field: arguments.pop(field) for field in CommandTarget._fields})
        as_text = arguments.pop("as_text", False)
        for parameter in self._parameters:
            arguments[parameter.name] = parameter.convert(arguments.get(parameter.name), as_text)
        if self._operation is not None:
            _check_and_confirm(self._operation, target, arguments)

        if self._custom_command and self._custom_command.callback:
            code: int | None = self._custom_command.callback(target, **arguments)
            return code
        assert self._operation is not None
        target.run(self._operation.name, **arguments)
        return None


def _check_and_confirm(
    operation: AdminOperation, target: CommandTarget, arguments: dict[str, Any]
) -> None:
    """Validate the arguments, and confirm a destructive operation. This consumes `--yes`."""
    if operation.scope.startswith("microos:config:") and "namespace" in operation.parameters:
        _require_clear_namespace()
    if operation.check:
        with usage_errors():
            operation.check(defaults(operation.name) | arguments)
    if operation.confirm:
        is_confirmed = arguments.pop("yes")
        if not is_confirmed and operation.confirm_if(arguments):
            if isinstance(operation.confirm, str):
                confirm(operation.confirm.format(node=target.only_node(), **arguments))
            else:
                confirm(operation.confirm(arguments))


def _require_clear_namespace() -> None:
    """Keep a command in a staging shell from using the default namespace by accident."""
    selected = os.environ.get("MICROOS_CONFIG__NAMESPACE", "default")
    if selected != "default" and click.get_current_context().params["namespace"] is None:
        raise click.UsageError(
            f"MICROOS_CONFIG__NAMESPACE is {selected!r}, but it doesn't apply to commands; pass "
            f"--namespace {selected} or --namespace default"
        )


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
        default_metavar = "NAME=VALUE" if self._is_mapping else self.name.upper()
        self.metavar = self.cli.metavar or default_metavar

    def declare(self) -> click.Parameter:
        """Return the click argument or option for this parameter."""
        is_required = self._parameter.default is REQUIRED
        complete = getattr(completion, self.cli.complete) if self.cli.complete else None

        if self._parameter.is_positional:
            return click.Argument(
                [self.name],
                type=self._click_type(),
                required=is_required,
                nargs=-1 if self._is_repeated else 1,  # To click, -1 means any number of values.
                metavar=self._argument_metavar(),
                shell_complete=complete,
            )

        flag = self.cli.flag or f"--{self.name.replace('_', '-')}"
        if self._type is bool:
            return click.Option([flag, self.name], is_flag=True, help=self._parameter.help)
        return click.Option(
            [flag, self.name],
            type=self._click_type(),
            required=is_required,
            multiple=self._is_repeated,
            metavar=self._option_metavar(),
            help=self._option_help(),
            shell_complete=complete,
        )

    def _argument_metavar(self) -> str | None:
        if get_origin(self._type) is Literal:
            return None  # Click lists the choices instead.
        metavar = self.metavar if self._parameter.default is REQUIRED else f"[{self.metavar}]"
        return f"{metavar}..." if self._is_repeated else metavar

    def _option_metavar(self) -> str | None:
        if self.cli.metavar or self._is_mapping:
            return self.metavar
        if self._type is int:
            return "N"
        return None  # Click derives a placeholder from the type.

    def _option_help(self) -> str:
        help = self._parameter.help
        default = self._parameter.default
        if self._is_repeated:
            help += " Can be repeated."
        elif default and default is not REQUIRED and "Default" not in help:
            shown = format_duration(default) if self._type is float else default
            help += f" Default: {shown}."
        return help.strip()

    def convert(self, parsed: Any, as_text: bool) -> Any:
        """Convert the value that click parsed into the operation's argument."""
        if self.cli.prompt:
            return prompt_secret(self.cli.prompt)
        if parsed is None or parsed == ():  # The user has left the parameter out.
            return self._parameter.default
        if self.is_json and self._is_repeated:
            return [
                parse_json(f"{self.metavar} {number}", word, text=as_text)
                for number, word in enumerate(parsed, 1)
            ]
        if self.is_json:
            return parse_json(self.metavar, parsed, text=as_text)
        if self._is_mapping:
            for name, count in Counter(name for name, _ in parsed).items():
                if count > 1:
                    raise click.UsageError(f"{self.metavar}: {describe_repeated_key(name)}")
        if self._has_json_values and not self.cli.parse:
            return {name: parse_json(name, word, text=as_text) for name, word in parsed}
        return dict(parsed) if self._is_mapping else parsed

    def _click_type(self) -> Any:
        bounds = self._bounds
        if self.cli.parse or self._is_mapping:
            return word_type(self.cli.parse or parse_label)
        if get_origin(self._type) is Literal:
            return click.Choice(get_args(self._type))
        if self._type is int and not bounds:
            return int
        if self._type in (int, float):
            range_type = click.IntRange if self._type is int else Duration
            minimum = bounds.get("ge", bounds.get("gt"))
            return range_type(min=minimum, max=bounds.get("le"), min_open="gt" in bounds)
        if "pattern" in bounds:
            return word_type(partial(_require_match, bounds["pattern"]))
        return word_type(nonempty) if bounds.get("min_length") else str


def _unwrap(annotation: Any) -> tuple[Any, dict[str, Any], CliSyntax]:
    """Strip `Annotated` and `| None`, returning the type, its constraints and its `CliSyntax`."""
    if get_origin(annotation) in (Union, UnionType):
        annotation = next(each for each in get_args(annotation) if each is not NoneType)
    bounds: dict[str, Any] = {}
    syntax = CliSyntax()
    if get_origin(annotation) is not Annotated:
        return annotation, bounds, syntax

    # Later metadata overrides earlier metadata, so that a parameter can refine a type alias.
    bare_type, *metadata = get_args(annotation)
    for item in metadata:
        if isinstance(item, CliSyntax):
            syntax = item
        for name in ("ge", "gt", "le", "min_length", "pattern"):
            bound = getattr(item, name, None)
            if bound is not None:
                bounds[name] = bound
    return bare_type, bounds, syntax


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
        raise ValueError(f"expected a value matching {pattern}, got {quoted(word)}")
    return word


def parse_json(name: str, value: str, *, text: bool) -> Any:
    """Decode the JSON given for the argument `name`, reading standard input if it is `-`.

    Args:
        text: If true (`--text`), return the string without decoding it.

    Raises:
        UsageError: If the value isn't valid JSON. The error message explains how to pass a string.
    """
    if value == "-":
        data = read_standard_input(limits.STANDARD_INPUT_MAX)
        with usage_errors():
            value = without_line_ending(decode_text(data, "standard input"))
    if text:
        return value
    try:
        return decode_json(value.encode("utf-8", "surrogateescape"))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # The value may be a password, so we only say where the problem is.
        raise click.UsageError(
            f"{name} is not valid JSON ({error}). To pass a string, add --text."
        ) from None
