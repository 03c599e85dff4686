"""Builds a service's contract.

The schemas were written when the handlers were declared, so this runs no application code.

Threads: any.
"""

from math import inf
from typing import Any

import msgspec

from microos._base.values.schemas import Schema, SharedDefinitions
from microos._contracts.document import SCHEMA_KEYS, ServiceContract
from microos._contracts.validation import check_contract
from microos._endpoints.endpoint import Endpoint
from microos.errors import RejectedError
from microos.service._service import Service
from microos.task._functions.function import TaskEndpoint


def describe(service: Service) -> ServiceContract:
    """Return the contract of a service, which leaves out endpoints with `internal=True`.

    Raises:
        RejectedError: If a type can't be described, or two different errors have the same name.
    """
    builder = _ContractBuilder(service)
    try:
        return check_contract(builder.build())
    except ValueError as error:
        raise RejectedError(f"cannot describe {service.name}: {error}") from None


class _ContractBuilder:
    def __init__(self, service: Service) -> None:
        self._service = service
        self._definitions = SharedDefinitions()
        self._errors: dict[str, Schema] = {}

    def build(self) -> dict[str, Any]:
        service = self._service
        endpoints = {}
        tasks = {}
        subscriptions = {}
        # Sort the functions, so that moving one in the code never renames a definition.
        for name, endpoint in sorted(service._endpoints.items()):
            if isinstance(endpoint, TaskEndpoint):
                tasks[name] = self._task(endpoint)
            elif endpoint.is_subscriber:
                subscriptions[name] = self._subscription(endpoint)
            elif not endpoint.internal:
                endpoints[name] = self._function(endpoint) | _call_options(endpoint)
        events = {
            topic: {"value": self._definitions.adopt(event.schema, event.definitions)}
            for topic, event in sorted(service._events.items())
        }
        return {
            "contract": 1,
            "service": service.name,
            "endpoints": endpoints,
            "tasks": tasks,
            "events": events,
            "subscriptions": subscriptions,
            "errors": self._errors,
            "$defs": self._definitions.schemas,
        }

    def _function(self, endpoint: Endpoint) -> Schema:
        """Return an endpoint's schema, and move its `$defs` and errors to the contract's own."""
        described: Schema = msgspec.json.decode(endpoint.schema)
        del described["title"]
        definitions = described.pop("$defs")
        if endpoint.is_task:  # `rendered` describes the result as a JSON caller would get it.
            described.pop("rendered", None)
        for key in SCHEMA_KEYS:
            if key in described:
                described[key] = self._definitions.adopt(described[key], definitions)
        for name, error in described.pop("errors", {}).items():
            error["fields"] = self._definitions.adopt(error["fields"], definitions)
            if self._errors.setdefault(name, error) != error:
                raise ValueError(
                    f"{endpoint.name}: another endpoint declares a different error named {name!r}, "
                    "and callers cannot tell them apart; rename one of the classes"
                )
        return described

    def _task(self, task: TaskEndpoint) -> Schema:
        options = task.options
        schedule = dict(self._service._schedules).get(task)
        return self._function(task) | {
            "timeout": "inf" if options.timeout == inf else options.timeout,
            "attempts": 1 if options.at_most_once else options.attempts,
            "at_most_once": options.at_most_once,
            "global_concurrency": options.global_concurrency,
            "rate": options.rate and float(options.rate),
            "cron": schedule and schedule.expression,
        }

    def _subscription(self, subscriber: Endpoint) -> Schema:
        durable = self._service._durable_subscriptions.get(subscriber.function)
        subscription = durable or self._service._subscriptions[subscriber.function]
        described = msgspec.json.decode(subscriber.schema)
        value = described["arguments"]["prefixItems"][0]  # The handler's first parameter.
        del value["title"]
        return {
            "topics": sorted(subscription.patterns),
            "group": subscription.group,
            "durable": durable is not None,
            "value": self._definitions.adopt(value, described["$defs"]),
        }


def _call_options(endpoint: Endpoint) -> dict[str, Any]:
    """Return the options that an endpoint's own schema lacks, because only the callee uses them."""
    options: dict[str, Any] = {"scope": endpoint.scope, "public": endpoint.public}
    if limit := endpoint.limit:
        options |= {
            "rate": float(limit.rate),
            "burst": limit.burst,
            "shared": limit.shared,
            "wait": limit.wait,
            "rate_key": "(a function)" if callable(limit.key) else limit.key,
        }
    return options
