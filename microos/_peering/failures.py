"""Reduces an error to what another cluster may know about it.

Within a cluster, an error travels with its causes, all of its attributes and the names of nodes.
Those belong to services that we may not have exported. So we send what the HTTP API would show an
account, which is the class, the reason, the message and the public fields without their secrets,
and leave out the messages that quote other errors or describe our nodes.

The caller loses nothing that it needs for a retry. It would only repeat a failed handler because of
a transient cause, which our own router has already done.
"""

import msgspec
from msgspec.structs import replace

from microos._base.failures.exceptions import TIMED_OUT_IN_QUEUE, origin_of
from microos._base.values import UNTYPED
from microos._base.values.secrets import MASK
from microos.errors import (
    MicroosError,
    OverloadedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.router._calls.error_classes import WITHOUT_TYPE, is_application_error
from microos.rpc.failure import error_to_frame
from microos.rpc.messages import ErrorSubclass, FailureFrame

ROUTING_FACTS = ("retried", "rate_key", TIMED_OUT_IN_QUEUE)
"""The facts that the other cluster's router acts on."""

REQUEST_FACTS = ("details", "endpoint", "path", "problem")
"""The facts that say which of the caller's arguments was invalid."""


def public_failure(error: MicroosError) -> FailureFrame:
    """Return the frame for an error, without its causes, private attributes and secrets."""
    frame = error_to_frame(1, error, None)
    public = [*ROUTING_FACTS]
    if frame.subclass is not None:
        subclass, is_complete = _public_part(frame.subclass)
        public += [name for name in subclass.fields if _is_intact(subclass, name)]
        # Python makes a dataclass's message from its arguments, including those that we withhold.
        has_safe_message = is_complete or subclass.has_explicit_message
        message = frame.message if has_safe_message else subclass.names[0]
        frame = replace(frame, subclass=subclass, message=message)
    elif isinstance(error, RemoteError):
        public.append("id")  # With this, our operator can find the log record.
    else:
        public += REQUEST_FACTS
    facts = {name: fact for name, fact in (frame.facts or {}).items() if name in public}
    return replace(frame, facts=facts or None, blobs=None, causes=[])


def call_failure(endpoint: str, error: MicroosError) -> FailureFrame:
    """Like `public_failure`, for the error that our router has raised for a call."""
    frame = public_failure(error)
    if is_application_error(error) or origin_of(error) in ("application", "callee"):
        return frame
    where = "in the other cluster"
    if isinstance(error, RemoteError) and error.__cause__ is not None:
        problem = "was overloaded" if error.reason == "overloaded" else "failed"
        record = f"; its log has the error ID {error.facts['id']}" if "id" in error.facts else ""
        message = f"{endpoint}: something that the handler needs {problem} {where}{record}"
    elif isinstance(error, UncertainError):
        message = (
            f"{endpoint} did not respond {where} ({error.reason}); the call may have been "
            "executed, so retry it only if it is idempotent"
        )
    elif isinstance(error, OverloadedError) and error.reason in ("shed", "rate_limit"):
        message = frame.message  # It only describes the endpoint.
    elif isinstance(error, UnavailableError):
        message = (
            f"{endpoint} was not started {where} ({error.reason}); retry later, or run "
            "`microos doctor` there"
        )
    else:
        message = frame.message
    return replace(frame, message=message)


def _public_part(subclass: ErrorSubclass) -> tuple[ErrorSubclass, bool]:
    """Return an application error's public fields, and whether it has nothing else."""
    fields = {}
    for name, text in (subclass.shown or {}).items():
        if _is_intact(subclass, name):
            fields[name] = subclass.fields.get(name, b"")
        else:
            fields[name] = WITHOUT_TYPE + UNTYPED.encode(msgspec.json.decode(text))
    attributes = [name for name in subclass.fields if name not in ("args", "facts")]
    is_complete = all(_is_intact(subclass, name) for name in attributes)
    return replace(subclass, fields=fields, path=""), is_complete


def _is_intact(subclass: ErrorSubclass, name: str) -> bool:
    """Return whether a field is public, and has no secret in it."""
    text = (subclass.shown or {}).get(name)
    return text is not None and MASK.encode() not in text
