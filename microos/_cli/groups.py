"""Click command groups with sectioned help and support for global options in any position."""

import inspect
from typing import Any

from microos._base.python.quoting import without_passwords
from microos._cli.target import click, global_options

SECTIONS = {
    "": {
        "Application": "dev run",
        "Cluster": "overview status members doctor top console ring peering leave",
        "Service": "services health call route register deregister forget",
        "Contract": "schema generate breaking",
        "Data": "config kv db",
        "Messaging": "publish subscribe event task",
        "Coordination": "lock leader locks unlock",
        "Observability": "logs log metrics traces trace",
        "Security": "account token policy audit keygen",
        "Backup": "backup restore",
        "Shell": "completion",
    },
    "account": {"Read": "list", "Write": "create update disable enable delete recover"},
    "peering": {"Read": "list", "Write": "export add remove"},
    "config": {
        "Read": "list get watch sources namespaces",
        "Write": "set delete",
        "History": "history diff rollback",
    },
    "db": {"Read": "list read search count", "Write": "put delete deregister adopt"},
    "event": {
        "Event": "publish tail search",
        "Consumer group": "groups adopt-group delete-group",
        "Failure": "failing dead-letters retry skip discard",
        "Storage": "retention",
    },
    "forget": {"Write": "service node events history"},
    "kv": {"Read": "list get scan watch", "Write": "put incr delete move"},
    "log": {"Write": "level"},
    "policy": {"Read": "list explain denials", "Write": "allow deny remove mode"},
    "ring": {"Read": "show", "Write": "force-remove"},
    "task": {"Read": "list show schedules", "Write": "enqueue cancel retry delete bulk"},
    "token": {"Token": "issue show revoke", "Key": "rotate"},
}
"""For each group, the headings of its help and the commands listed under each heading."""


class Command(click.Command):
    """A command whose help lists its own options separately from the global ones."""

    allow_extra_args = True  # We reject them ourselves, because click would quote them.

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            extra = super().parse_args(ctx, args)
        except click.UsageError as error:
            message = error.format_message()
            if (redacted := without_passwords(message)) == message:
                raise  # Its class may matter.
            raise click.UsageError(redacted, ctx) from None
        if extra and not isinstance(self, click.Group) and not ctx.resilient_parsing:
            # They may be a password, or the rest of one that contains a space.
            ctx.fail(
                f"Got {len(extra)} more than the expected number of arguments. If a value contains "
                "spaces, quote it."
            )
        return extra

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        shared = {each.help for each in global_options()}
        sections: dict[str, list[tuple[str, str]]] = {"Options": [], "Global options": []}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (record := parameter.get_help_record(ctx)):
                sections["Global options" if parameter.help in shared else "Options"].append(record)
        for title, records in sections.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)


class CommandGroup(Command, click.Group):
    """A group that accepts the global options and passes them on to its subcommand.

    Args:
        words: The group's command path, such as `config`. Empty for `microos` itself.
        default: The subcommand to run if none is given.
    """

    def __init__(self, *args: Any, words: str = "", default: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += global_options(inert=True)
        self._words = words
        self._default = default

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # Move global options after the subcommand, so that only the innermost command parses them.
        # They can then appear in any position, and the last occurrence takes precedence.
        end = _end_of_global_options(args)
        options = args[:end]
        rest = args[end:]
        # If `end` lies beyond the arguments, the last option lacks its value, and must not take the
        # default command for it. Shell completion parses resiliently, and must see no command.
        if end == len(args) and self._default and not ctx.resilient_parsing:
            rest = [self._default]
        if rest and not rest[0].startswith("-"):
            args = [rest[0], *options, *rest[1:]]
        return super().parse_args(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        super().format_options(ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections = {title: names.split() for title, names in SECTIONS.get(self._words, {}).items()}
        listed = {name for names in sections.values() for name in names}
        if others := sorted(set(self.commands) - listed):
            sections["Other"] = others
        width = max(map(len, self.commands))
        for title, names in sections.items():
            with formatter.section(f"{title} commands"):
                formatter.write_dl([(n.ljust(width), summary_of(self.commands[n])) for n in names])


def _end_of_global_options(args: list[str]) -> int:
    """Return the index that follows the leading global options and their values."""
    is_flag = {option.opts[0]: option.is_flag for option in global_options()}
    end = 0
    while end < len(args):
        name, equals, _ = args[end].partition("=")
        if name not in is_flag:
            break
        is_one_word = is_flag[name] or equals
        end += 1 if is_one_word else 2
    return end


def summary_of(command: click.Command) -> str:
    """Return the first paragraph of a command's help text, without click's truncation."""
    return " ".join(inspect.cleandoc(command.help or "").partition("\n\n")[0].split())
