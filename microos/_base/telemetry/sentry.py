"""Reports the failures of handlers and tasks to Sentry, if the application has initialized its SDK.

Logging them isn't enough. Since version 3, the SDK doesn't turn log records into events by default,
and a task's record is logged by the parent process, which has neither the task's local variables
nor its tags and breadcrumbs. Where the SDK does listen to the log, we drop its copy of the event.

microos never imports the SDK, so an application that doesn't use it pays for a dictionary lookup.

Threads: any.
"""

import logging
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from typing import Any

from microos._base.failures.exceptions import is_microos_module

REPORTED_EVENTS = {"service.handler_failed", "task.attempt_failed", "task.attempt_overdue"}
"""The log events whose failures are also passed to `report`."""

_NO_SCOPE = nullcontext()

_startup_scopes: list[Any] = []
"""Holds the scope that `remember_scope` has found."""


def _sdk() -> Any:
    """Return the SDK if it has been initialized in this process, or else None."""
    sdk = sys.modules.get("sentry_sdk")
    # Version 1 lacks this function, and so does a module that is still being imported.
    if sdk is None or not hasattr(sdk, "get_isolation_scope") or not sdk.is_initialized():
        return None
    _filter_events(sdk)
    return sdk


@cache
def _filter_events(sdk: Any) -> None:
    """Make the SDK drop the logged copies of our reports, and our frames' local variables."""

    def process(event: Any, hint: Mapping[str, Any]) -> Any:
        message = getattr(hint.get("log_record"), "msg", None)
        if getattr(message, "text", None) in REPORTED_EVENTS:
            return None
        _remove_our_variables(event)
        return event

    # This must precede the SDK's deduplication, which would remember the exception of the copy that
    # we drop, and then drop our event too.
    sdk.scope.global_event_processors.insert(0, process)


def _remove_our_variables(event: Any) -> None:
    """Strip the locals of microos's frames, which hold access tokens and unmasked secrets."""
    for section in ("exception", "threads"):
        for entry in event.get(section, {}).get("values", ()):
            stack = entry.get("stacktrace") or {}
            for frame in stack.get("frames", ()):
                if is_microos_module(frame.get("module") or ""):
                    frame.pop("vars", None)


def remember_scope() -> None:
    """Let handlers and tasks inherit the tags that the application sets as it starts.

    They don't run in its context. Only the first call counts, because a later one may come from the
    web request that opens a lazy node.
    """
    sdk = sys.modules.get("sentry_sdk")
    if sdk is not None and hasattr(sdk, "get_isolation_scope") and not _startup_scopes:
        _startup_scopes.append(sdk.get_isolation_scope())


def is_active() -> bool:
    """Return whether `report` would send an event."""
    return _sdk() is not None


def captures_logs() -> bool:
    """Return whether the SDK sees this process's log records without being one of its handlers."""
    sdk = _sdk()
    return sdk is not None and sdk.get_client().get_integration("logging") is not None


def isolated(name: str) -> AbstractContextManager[None]:
    """Give one run of a handler or task its own tags, user and breadcrumbs."""
    sdk = _sdk()
    return _NO_SCOPE if sdk is None else _new_scopes(sdk, name)


@contextmanager
def _new_scopes(sdk: Any, name: str) -> Iterator[None]:
    # A fork would keep the event processors, with which the SDK attaches a web request to events.
    scope = sdk.Scope(ty=sdk.scope.ScopeType.ISOLATION, client=sdk.get_client())
    for inherited in _startup_scopes:
        scope.update_from_scope(inherited)
    scope.clear_breadcrumbs()
    scope.set_new_propagation_context()
    scope.set_transaction_name(name, source="task")
    current = sdk.Scope(ty=sdk.scope.ScopeType.CURRENT)
    with sdk.scope.use_isolation_scope(scope), sdk.scope.use_scope(current):
        scope.set_user(None)
        yield


async def report(name: str, failure: BaseException | str, tags: Mapping[str, str]) -> None:
    """Send an event from the current scope. This can't be cancelled.

    Args:
        name: The handler or task that has failed.
        failure: Its exception, or else a description.
        tags: They can be searched in Sentry, with the prefix `microos.`.
    """
    import trio  # The command line imports this package, and must start without trio.

    capture = partial(_capture, name, failure, tags)
    if not trio.lowlevel.in_trio_run():
        capture()  # This is the application's own event loop.
        return
    # The SDK runs the application's hooks, and calls `repr` on local variables, which may query a
    # database. Neither may block the node.
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(capture)


def _capture(name: str, failure: BaseException | str, tags: Mapping[str, str]) -> None:
    sdk = _sdk()
    if sdk is None:
        return
    # A wrapper around a library's failure names the SDK's integration that has reported the cause.
    integration = getattr(failure, "sentry_integration", None)
    if isinstance(integration, str) and sdk.get_client().get_integration(integration) is not None:
        return
    event: dict[str, Any]
    try:
        if isinstance(failure, str):
            # Messages contain IDs and node names, by which Sentry must not group them.
            fingerprint = [name, tags.get("outcome", "")]
            event = {"level": "error", "message": f"{name}: {failure}", "fingerprint": fingerprint}
            hint = None
        else:
            mechanism = {"type": "microos", "handled": False}
            event, hint = sdk.utils.event_from_exception(failure, mechanism=mechanism)
        event["transaction"] = name
        event["tags"] = {f"microos.{key}": value for key, value in tags.items() if value}
        sdk.capture_event(event, hint=hint)
    except Exception:
        logging.getLogger("microos").warning("cannot report a failure to Sentry", exc_info=True)


def flush() -> None:
    """Wait until the queued events have been sent, or the SDK's `shutdown_timeout` has passed."""
    if (sdk := _sdk()) is not None:
        sdk.flush()
