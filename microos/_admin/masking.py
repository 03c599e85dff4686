"""Keeps the secrets in stored values from operators, but not from applications.

The command line and the console get masks. A program that uses the HTTP API with an account gets
the real values, as it would from the Python API, because it may use them or write them back.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from microos._node.internals import features_of
from microos.errors import RejectedError

if TYPE_CHECKING:
    from microos._admin.registry import AdminCaller
    from microos._node.declared_secrets import SecretMasks
    from microos.event._events import Events


def value_type(caller: AdminCaller) -> Any:
    """Return the type with which to read stored values for this caller."""
    from microos._base.values.secrets import Masked  # Keeps the command line fast.

    return Any if caller.is_application else Masked


def events_for(caller: AdminCaller) -> Events:
    from microos.event._events import reading_as  # The CLI starts without importing trio.

    return reading_as(caller.node.events, value_type(caller))


def declared_masks(caller: AdminCaller) -> SecretMasks:
    """Return what hides the secrets that the application's types declare from this caller."""
    from microos._node.declared_secrets import SecretMasks  # The CLI starts without importing trio.

    if caller.is_application:
        return SecretMasks()
    return features_of(caller.node).declared_secrets.masks()


async def protect_secrets(
    caller: AdminCaller,
    value: Any,
    read_as: Callable[[Any], Awaitable[Any]],
    mask: Callable[[Any], Any],
) -> None:
    """Reject a value that an operator has copied from the screen, with masks for its secrets.

    Args:
        read_as: Returns the stored value that would be replaced, given the type to read it with.
        mask: Applies the declared masks to that value.
    """
    from microos._base.values import EncodedValue
    from microos._base.values.secrets import MASK, Masked, contains_mask

    if caller.is_application:
        return
    if not contains_mask(value.value if isinstance(value, EncodedValue) else value):
        return
    shown = mask(await read_as(Masked))
    if repr(shown) != repr(await read_as(Any)):  # Unlike `!=`, this suits NaN.
        raise RejectedError(
            f"the value was not stored, because {MASK} would replace a secret; write the secret "
            "out, or change the value from the application"
        )
