"""Checks that a function is a task, and encodes the arguments with which it is enqueued."""

from collections.abc import Callable, Mapping
from typing import Any

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.values.secrets import UNKNOWN_SECRET, add_marker, without_marker
from microos._endpoints.endpoint import Endpoint, TypedContract
from microos._endpoints.remote import (
    DECLARATION,
    CrossingTaskError,
    reject_coroutine,
)
from microos.errors import LimitError, RejectedError
from microos.task._records.record import (
    check_task_name,
)


def contract_of(task: object) -> TypedContract:
    """Threads: any."""
    contract = getattr(task, DECLARATION, None)
    # A stub may stand for any function, but a declared handler is known to be a task or not.
    if isinstance(contract, Endpoint) and contract.handler is task and not contract.is_task:
        raise TypeError(f"{contract.name} is not a task: {contract.usage}")
    if not isinstance(contract, TypedContract) or contract.yields:
        reject_coroutine(task, "enqueue")
        raise TypeError(
            f"{getattr(task, '__qualname__', task)!r} is not a task; decorate the function with "
            '@service.task, or pass microos.remote("service.function", returns=...)'
        )
    if contract.cluster is not None:
        raise CrossingTaskError(contract.name)
    if contract.stands_for_task is False:
        raise TypeError(f"{contract.name} is not a task; use node.call(...)")
    check_task_name(contract.name)
    return contract


def name_of(task: Callable[..., Any] | str | None) -> str | None:
    if task is None:
        return None
    if not isinstance(task, str):
        return contract_of(task).name
    check_task_name(task)
    if "." not in task or len(task) > limits.ENDPOINT_LENGTH:
        raise ValueError(f"expected a task name of the form service.function, got {quoted(task)}")
    return task


def encode_task_call(
    task: object, arguments: tuple[Any, ...], keywords: Mapping[str, Any]
) -> tuple[str, bytes]:
    """Return a task's name and its validated arguments. No keyword is treated as an option."""
    contract = contract_of(task)
    body = encode_arguments(contract, arguments, keywords)
    check_arguments(contract, body)
    return contract.name, body


def encode_arguments(
    contract: TypedContract,
    arguments: tuple[Any, ...],
    keywords: Mapping[str, Any],
    options: tuple[str, ...] = (),
) -> bytes:
    body = contract.encode_call(arguments, keywords, options)
    secrets = contract.secrets_in(arguments, keywords)
    is_stub = not (isinstance(contract, Endpoint) and contract.is_task)
    if is_stub and (secrets or contract.takes_secrets):
        secrets = [UNKNOWN_SECRET]  # The task may declare more secrets than its stub does.
    # Even an empty marker says something: that we knew which parameters to look at.
    return add_marker(body, secrets) if secrets or contract.takes_secrets else body


def check_arguments(contract: TypedContract, body: bytes) -> None:
    if len(body) > limits.TASK_ENCODED_MAX:
        raise LimitError(
            f"cannot enqueue {contract.name}: the arguments ({len(body)} bytes) exceed the "
            f"limit of {limits.TASK_VALUE_MAX} bytes; store the data and pass its key instead"
        )
    if isinstance(contract, Endpoint):
        # Unlike a call, a task has nobody waiting to hear that its worker rejected it.
        try:
            # The override would apply the strictness of the task that may be enqueuing this one.
            Endpoint.arguments(contract, without_marker(body))
        except RejectedError as error:
            # The original would blame the request that this process may be serving.
            raise RejectedError(str(error), reason=error.reason, **error.facts) from None
