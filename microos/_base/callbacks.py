"""The default for optional callbacks."""


def do_nothing(*_: object) -> None:
    """Accept and ignore any positional arguments."""
