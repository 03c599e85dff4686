"""The default for callbacks that nobody has set."""


def do_nothing(*_: object) -> None:
    """Accept any arguments, and ignore them."""
