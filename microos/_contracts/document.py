"""The structure of a contract, and its form as a file.

Every `$ref` points into the contract's own `$defs`. See also `_base/values/schemas.py`.
"""

import json
from collections.abc import Iterator
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct, field

from microos._base.values.schemas import Schema

SCHEMA_KEYS = ("arguments", "keywords", "takes", "returns", "yields", "rendered")
"""The fields of a function that hold schemas."""

Seconds = Annotated[float, Meta(gt=0)] | Literal["inf"]


class ContractPart(Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Rejects unknown fields, because a misspelled option would otherwise hide a change."""


class DescribedParameter(NamedTuple):
    name: str
    schema: Schema
    is_required: bool
    is_keyword_only: bool


class DescribedFunction(ContractPart, kw_only=True):
    """What endpoints and tasks have in common. `_endpoints/types.py` explains the fields."""

    description: str = ""
    arguments: Schema
    keywords: Schema | None = None
    takes: Schema | None = None
    returns: Schema | None = None
    yields: Schema | None = None
    raises: list[str] = []
    """The names of the declared errors."""
    timeout: Seconds | None = None

    def parameters(self) -> list[DescribedParameter]:
        """Return the positional and then the keyword-only parameters, without the stream."""
        required_count = self.arguments["minItems"]
        parameters = [
            DescribedParameter(schema["title"], schema, index < required_count, False)
            for index, schema in enumerate(self.arguments["prefixItems"])
        ]
        if self.keywords is not None:
            parameters += [
                DescribedParameter(name, schema, name in self.keywords["required"], True)
                for name, schema in self.keywords["properties"].items()
            ]
        return parameters

    @property
    def result(self) -> Schema:
        """The schema of the result, or of each item if it is a stream."""
        return self.returns or self.yields or {}


class DescribedEndpoint(DescribedFunction, kw_only=True):
    """An RPC endpoint, with the options of `Service.rpc`."""

    rendered: Schema | None = None
    """The result as HTTP clients get it, if it differs from what Python callers get."""
    idempotent: bool = False
    scope: str | None = None
    public: bool = False
    rate: float | None = None
    burst: int | None = None
    shared: bool = False
    wait: bool = False
    rate_key: str | None = None


class DescribedTask(DescribedFunction, kw_only=True):
    """A task, with those options of `Service.task` and `Service.cron` that others can observe."""

    attempts: int
    at_most_once: bool = False
    global_concurrency: int | None = None
    rate: float | None = None
    cron: str | None = None


class DescribedEvent(ContractPart, kw_only=True):
    """A topic that the service publishes to."""

    value: Schema


class DescribedSubscription(ContractPart, kw_only=True):
    """A handler, with the options of `Service.on`."""

    topics: list[str]
    group: str = ""
    durable: bool = False
    value: Schema


class DescribedError(ContractPart, kw_only=True):
    """An error that an endpoint or a task declares, or a base class of one."""

    description: str = ""
    bases: list[str]
    """The direct bases: this contract's errors, or built-in ones such as `microos.LimitError`."""
    reason: str = ""
    http_status: int | None = None
    fields: Schema
    """An object with a property for each field, including the inherited ones."""


class ServiceContract(ContractPart, kw_only=True):
    """What a service offers. It has no version, so that it only changes with the interface."""

    contract: Literal[1]
    """The version of this format."""
    service: str
    endpoints: dict[str, DescribedEndpoint] = {}
    tasks: dict[str, DescribedTask] = {}
    events: dict[str, DescribedEvent] = {}
    subscriptions: dict[str, DescribedSubscription] = {}
    errors: dict[str, DescribedError] = {}
    definitions: dict[str, Schema] = field(default={}, name="$defs")

    def functions(self) -> Iterator[tuple[str, DescribedFunction]]:
        yield from self.endpoints.items()
        yield from self.tasks.items()


def format_contract(contract: ServiceContract) -> str:
    """Return a contract as indented JSON, in which equal contracts are equal byte for byte."""
    # Unlike msgspec, `json` escapes the characters that a terminal or an editor would act on.
    return json.dumps(msgspec.to_builtins(contract, order="deterministic"), indent=2)
