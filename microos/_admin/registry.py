"""The registry of admin operations. Each operation is declared once, as a typed function.

    @operation("kv.put", scope="microos:kv:write", show="{key} is at version {version}")
    async def put(node: Node, bucket: Bucket, key: Key, value: Json, *, timeout: float) -> Written:

                  ┌─▶ command line (`_cli/derived.py`) ─▶ control socket (`control/`) ──┐
    declaration ──┤                                                                     ├─▶ invoke
                  └─▶ HTTP route and OpenAPI schema, if it declares `http` ─────────────┘

The function's signature defines the operation's schema. Positional parameters become arguments of
the command, keyword-only parameters become options, and the docstring becomes the command's help
text, with `Args:` describing the options. The docstring's first paragraph is used as the summary in
command listings, so it must fit on one line. An async generator defines a streaming operation. The
first parameter receives the node, and the parameters `timeout` (in seconds) and `caller` are
injected rather than sent by the client.

Importing a module registers its operations, and `operations/__init__.py` imports them all. The CLI
imports them too, so these modules must not import trio. Annotations are evaluated at run time,
except for that of the node. To name a feature's type in a result without loading the feature, go
through its public package and use quotes, as in `"microos.event.GroupInfo"`: the package then loads
the name only when a schema needs it.
"""

import inspect
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, get_args

import msgspec

from microos._admin.output import AbsenceCheck, Renderer
from microos._admin.short_ids import ShortId
from microos._base.failures.excerpts import shortened
from microos._base.python.signatures import signature_of
from microos._base.security.actors import Actor, ActorKind, acting_as, actor, on_behalf_of
from microos._base.security.authorizer import POLICY_LOAD_TIMEOUT, Authorizer
from microos._base.security.scopes import ADMIN
from microos.errors import MicroosError, RejectedError

if TYPE_CHECKING:
    import trio

    from microos._base.timing.clock import Clock
    from microos._base.values.writer import Format
    from microos._node.node import Node

Arguments = Mapping[str, Any]

INJECTED = ("timeout", "caller")
REQUIRED = inspect.Parameter.empty

GROUPS: dict[str, str] = {}
"""The help text of each command group, by name."""

DECLARED: dict[str, AdminOperation] = {}
"""The operations of the modules imported so far. `operations()` returns the complete set."""


class OperationParameter(NamedTuple):
    """A parameter that the client supplies."""

    name: str
    type: Any
    default: Any
    """The default value, or `REQUIRED` if there is none."""
    is_positional: bool
    help: str


@dataclass(frozen=True)
class AdminOperation:
    """An admin operation. All fields except `function` are arguments of `@operation`."""

    function: Callable[..., Any]
    name: str
    scope: str
    """The required scope, or an empty string if the operation does its own authentication."""
    http: str | None = None
    """The HTTP route, such as `PUT /store/{bucket}/{key}`, or None to not expose it over HTTP."""
    command: str | None = ""
    """The CLI command name, or None if the operation has no command.

    Defaults to `name` with the dots replaced by spaces.
    """
    show: Renderer | str | None = None
    """How the command prints a result (`output.py`)."""
    confirm: str | Callable[[Arguments], str] = ""
    """A destructive command's confirmation prompt, as a format or a function of its arguments."""
    confirm_if: Callable[[Arguments], bool] = lambda arguments: True
    """A predicate on the arguments that determines whether confirmation is required."""
    not_found: AbsenceCheck | None = None
    """A check that makes the command fail if the requested item doesn't exist."""
    check: Callable[[Arguments], None] | None = None
    """A validator that raises ValueError for conflicting arguments.

    The validator runs in the CLI as well as on the node.
    """
    resource: str = ""
    """The operation's resource name in policy rules. Defaults to `name`."""
    includes: tuple[str, ...] = ()
    """Other operations whose results this one contains. The caller must be allowed to run them."""
    scope_for: Callable[[Arguments], str] | None = None
    """A function that overrides `scope` based on a request's unvalidated arguments."""
    anonymous: bool = False
    """Whether control socket clients may omit the token, which can't be issued without a quorum."""
    before_join: bool = False
    """Whether the operation may run before the node has received the cluster's policy."""
    mutates: bool | None = None
    """Whether the operation modifies state. If so, a lost response leaves the outcome uncertain.

    By default, this is inferred from `scope`.
    """
    binary: bool = False
    """Whether the control socket sends results without converting them to JSON types."""
    local: bool = False
    """Whether the operation reads only the local replica. Reported in the HTTP `meta` object."""
    is_absent: Callable[[Any], bool] = lambda result: result is None
    """A predicate that identifies "not found" results, which the HTTP API reports as 404."""
    readers: int = 8
    """The maximum number of open HTTP streams of this operation. One account gets half."""
    is_traffic: bool = False
    """Whether applications send this in bulk, so that the HTTP API sheds it under overload."""
    is_batched: bool = False
    """Whether the timeout applies to each of many batches, so that the command has no deadline."""
    encodes: tuple[str, Format] | None = None
    """The parameter whose value goes to a codec, and in which format.

    Over HTTP, it arrives as an `EncodedValue`.
    """
    has_envelope: bool = True
    """Whether the HTTP API wraps the result in an object with the keys `meta` and `data`."""
    cloudevents: bool = False
    """Whether the HTTP API uses CloudEvents (`_admin/web/events.py`) without an envelope."""

    @property
    def is_stream(self) -> bool:
        return inspect.isasyncgenfunction(self.function)

    @property
    def is_mutation(self) -> bool:
        by_scope = self.scope.endswith(":write") or self.scope == ADMIN
        return by_scope if self.mutates is None else self.mutates

    @property
    def description(self) -> str:
        """The docstring without its `Args:` section."""
        return "\n\n".join(each for each in self._paragraphs if not each.startswith("Args:"))

    @cached_property
    def parameters(self) -> dict[str, OperationParameter]:
        helps = self._argument_helps()
        _node, *parameters = self._signature.parameters.values()
        return {
            parameter.name: OperationParameter(
                name=parameter.name,
                type=parameter.annotation,
                default=parameter.default,
                is_positional=parameter.kind is not parameter.KEYWORD_ONLY,
                help=helps.get(parameter.name, ""),
            )
            for parameter in parameters
            if parameter.name not in INJECTED
        }

    @cached_property
    def arguments(self) -> type[msgspec.Struct]:
        """A struct with one field per parameter, for validation and JSON schemas."""
        fields: list[Any] = []
        for parameter in self.parameters.values():
            if parameter.default is REQUIRED:
                fields.append((parameter.name, parameter.type))
            else:
                fields.append((parameter.name, parameter.type, parameter.default))
        name = self.name.title().replace(".", "").replace("_", "") + "Arguments"
        return msgspec.defstruct(name, fields, kw_only=True, forbid_unknown_fields=True)

    @cached_property
    def result(self) -> Any:
        """The type of the result, or of each item of a stream."""
        returned = self._signature.return_annotation
        if isinstance(returned, str):  # It is in quotes, so that it loads its feature only now.
            returned = eval(returned, self.function.__globals__)
        return get_args(returned)[0] if self.is_stream else returned

    @cached_property
    def short_ids(self) -> dict[str, ShortId]:
        """The parameters that accept an abbreviated ID."""
        short_ids = {}
        for name, parameter in self.parameters.items():
            # In an optional parameter, the annotation is on a member of the union.
            for hint in (parameter.type, *get_args(parameter.type)):
                for annotation in getattr(hint, "__metadata__", ()):
                    if isinstance(annotation, ShortId):
                        short_ids[name] = annotation
        return short_ids

    def required_scope(self, arguments: Arguments) -> str:
        return self.scope_for(arguments) if self.scope_for else self.scope

    async def invoke(self, caller: AdminCaller, arguments: Arguments) -> Any:
        """Authorize a request, validate its arguments, and run the operation as the caller.

        Returns:
            The operation's result, or None for a streaming operation, whose items are passed to
            `caller.send`.

        Raises:
            UnauthorizedError: If the caller may not run the operation.
            RejectedError: If the arguments are invalid.
            MicroosError: Any error that the operation raises.
        """
        who = await caller.authorize(self, arguments)
        previous = actor.set(who)
        try:
            values = self._validate(arguments)
            # From here on, calls carry the caller's token instead of the node's own.
            with acting_as(who.identity):
                return await self._run(caller, values)
        except MicroosError:
            raise
        except ImportError as error:  # An optional dependency isn't installed on the node.
            raise RejectedError(f"node {caller.node.name!r}: {error}") from error
        except (msgspec.ValidationError, TypeError, OverflowError, RecursionError) as error:
            raise RejectedError(shortened(f"{self.name}: {error}")) from error
        except ValueError as error:
            raise RejectedError(shortened(str(error))) from error
        finally:
            actor.reset(previous)

    def _validate(self, arguments: Arguments) -> dict[str, Any]:
        """Return the arguments converted to their declared types, with the defaults filled in."""
        values = msgspec.structs.asdict(msgspec.convert(arguments, self.arguments))
        if self.check is not None:
            self.check(values)
        return values

    async def _run(self, caller: AdminCaller, values: dict[str, Any]) -> Any:
        """Add the injected parameters, expand abbreviated IDs, and call the function."""
        if "timeout" in self._signature.parameters:
            values["timeout"] = caller.timeout
        if "caller" in self._signature.parameters:
            values["caller"] = caller
        for name, short_id in self.short_ids.items():
            # Leave most of the timeout for the operation itself.
            values[name] = await short_id.expand(caller.node, values[name], caller.timeout / 4)
        if self.is_stream:
            return await _forward(self.function(caller.node, **values), caller)
        return await self.function(caller.node, **values)

    def _argument_helps(self) -> dict[str, str]:
        """Return the description of each parameter in the docstring's `Args:` section."""
        section = "".join(each for each in self._paragraphs if each.startswith("Args:"))
        # An entry is indented by four spaces, and its continuation lines by eight.
        unwrapped = section.replace("\n        ", " ")
        _heading, *entries = unwrapped.split("\n    ")
        return dict(entry.split(": ", 1) for entry in entries)

    @cached_property
    def _signature(self) -> inspect.Signature:
        return signature_of(self.function)

    @property
    def _paragraphs(self) -> list[str]:
        return inspect.cleandoc(self.function.__doc__ or "").split("\n\n")


@dataclass
class AdminCaller:
    """The context of one admin request.

    Transports that use a different authentication scheme override `authorize`.
    """

    node: Node
    clock: Clock
    access: Authorizer
    timeout: float
    """The timeout in seconds for the result or, for a stream, for its first item."""
    token: str = ""
    send: Callable[[Any], Awaitable[None]] | None = None
    """A callback that sends one stream item to the client."""
    upload: bytearray = field(default_factory=bytearray)
    """Data that earlier requests on the same connection have uploaded."""
    is_owner: bool = False
    """Whether the request came through the Unix socket, which only the node's user can open."""
    on_cancel: trio.Event | None = None
    """An event that the operation can provide in order to handle cancellation itself.

    When the client cancels the request, the event is set and the operation is left running.
    """
    after_response: Callable[[], None] | None = None
    """A callback that the operation can provide, to be run once its response has been sent."""
    sends_json: bool = False
    """Whether the transport encodes results as JSON rather than MessagePack."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The HTTP request headers, which may carry trace context."""
    missing: tuple[str, ...] | None = None
    """The nodes that didn't respond, for operations whose result has no `missing` field."""
    started: Callable[[], Awaitable[None]] | None = None
    """A callback that `confirm_start` invokes, if the transport provides one."""
    wait_for_share: Callable[[], Awaitable[None]] | None = None
    """What a stream awaits before it decodes a value, if the transport paces its callers."""

    @property
    def is_application(self) -> bool:
        """Whether the caller is a program that uses the values it reads, and not an operator."""
        return False

    async def confirm_start(self) -> None:
        """Notify the client that the stream is established and won't miss any later item."""
        if self.started is not None:
            await self.started()

    async def authorize(self, operation: AdminOperation, arguments: Arguments) -> Actor:
        """Authorize the request and return its caller, or raise `UnauthorizedError`."""
        scope = "" if operation.anonymous else operation.required_scope(arguments)
        # Load the current authorization policy first. Otherwise, a node with a stale copy could
        # allow unauthorized policy changes.
        awaits_policy = not self.access.is_known and not operation.before_join
        if scope == ADMIN or (scope and awaits_policy):
            await self.access.authority.load_policy(min(self.timeout, POLICY_LOAD_TIMEOUT))
        return await self._require(operation, scope, "command")

    def _access_token(self) -> str:
        return self.token

    async def _require(self, operation: AdminOperation, scope: str, kind: ActorKind) -> Actor:
        """Identify the caller, and check the scope and the rules. Every transport ends up here."""
        identity, token_error = await self.access.identify(self._access_token())
        who = Actor(identity, token_error=token_error, kind=kind if scope else "exempt")
        with on_behalf_of(who):
            self.access.require_scope(operation.resource, scope)
            for name in operation.includes:
                included = DECLARED[name]
                self.access.require_scope(included.resource, included.scope)
        if scope in _STATE_SCOPES:
            await self.access.authority.require_state()
        return who


_STATE_SCOPES = tuple(
    f"microos:{kind}:read" for kind in ("account", "config", "lock", "policy", "route", "service")
)
"""The scopes for reading a node's own replica, which has no answer until it has been loaded."""


def operation[Function: Callable[..., Any]](
    name: str, *, scope: str, **options: Any
) -> Callable[[Function], Function]:
    """Register a function as an admin operation. The options are the fields of `AdminOperation`."""

    def register(function: Function) -> Function:
        if name in DECLARED:
            raise ValueError(
                f"the admin operation {name!r} is declared twice; operation names must be unique"
            )
        DECLARED[name] = AdminOperation(function, name, scope, **{"resource": name, **options})
        return function

    return register


def http_operation[Function: Callable[..., Any]](
    name: str, http: str, **options: Any
) -> Callable[[Function], Function]:
    """Register an operation that has an HTTP route but no command."""
    return operation(name, http=http, command=None, **options)


async def _forward(items: Any, caller: AdminCaller) -> None:
    """Pass the items of an async generator to the caller."""
    assert caller.send is not None, "this transport doesn't support streams"
    async for item in items:
        try:
            await caller.send(item)
        except BaseException as error:
            # The generator may be suspended inside a cancel scope, for example while holding a
            # lease. Throw the exception into the generator, so that the scope can catch its own
            # `Cancelled`.
            try:
                await items.athrow(error)
            except StopAsyncIteration:
                return
