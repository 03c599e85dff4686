"""Declaring a service, and the record that announces it."""

from collections.abc import AsyncIterator
from typing import Any, cast

import msgspec
import pytest

from microos import Event
from microos._endpoints.remote import contract_of
from microos._endpoints.types import is_async
from microos.discovery._record import decode_record
from microos.service._service import Service, declared_functions, service_records
from microos.sync._lease import Lease
from tests.unit.service.contract import Order, Receipt


def declared(name: str = "orders") -> Service:
    service = Service(name, version="1.4.0", labels={"tier": "core"})

    @service.rpc
    async def place(order: Order) -> Receipt:
        raise AssertionError

    @service.rpc(timeout=2.0, internal=True)
    async def repair() -> None: ...

    return service


def test_endpoints_have_the_declared_options() -> None:
    place, repair = declared()._endpoints.values()

    assert (place.name, place.timeout) == ("orders.place", None)
    assert not (place.idempotent or place.internal)
    assert (repair.name, repair.timeout) == ("orders.repair", 2.0)
    assert repair.internal


def test_an_endpoint_with_a_scope_cannot_be_public() -> None:
    with pytest.raises(TypeError, match="bank: an endpoint with a scope cannot be public"):

        @Service("bank").rpc(scope="admin", public=True)
        async def transfer(amount: int) -> None: ...


def test_a_second_endpoint_of_the_same_name_is_rejected() -> None:
    service = declared()

    async def place() -> None: ...

    with pytest.raises(
        ValueError, match="service 'orders' already defines an endpoint named 'place'"
    ):
        service.rpc(place)
    with pytest.raises(TypeError, match="expected a client stub or a declared handler"):
        contract_of(place)


def test_a_function_cannot_be_declared_twice() -> None:
    async def place() -> None: ...

    Service("orders").rpc(place)

    with pytest.raises(ValueError, match=r"the function is already declared as orders\.place"):
        Service("shop").rpc(place)
    assert contract_of(place).name == "orders.place"


@pytest.mark.parametrize("name", ["", "s" * 129])
def test_a_service_name_has_1_to_128_characters(name: str) -> None:
    with pytest.raises(ValueError, match=r"a service name of 1 to 128 characters"):
        Service(name)


def test_a_service_cannot_replace_built_in_endpoints() -> None:
    for name in ("microos", "microos.ring"):  # The KV store is served at `microos.kv`.
        with pytest.raises(ValueError, match=f"service name '{name}' is reserved"):
            Service(name)


def test_a_version_that_is_a_number_is_rejected_immediately() -> None:
    with pytest.raises(TypeError, match=r"service version must be a str, got float 1\.5"):
        Service("shop", version=cast(Any, 1.5))


def test_labels_are_copied_and_immutable() -> None:
    labels = {"tier": "core"}
    service = Service("orders", labels=labels)
    labels["tier"] = "edge"

    assert service.labels == {"tier": "core"}
    with pytest.raises(TypeError):
        service.labels["tier"] = "edge"  # type: ignore[index]


def test_internal_endpoints_are_not_announced() -> None:
    service = declared()

    (record,) = service_records([service])

    assert (record.name, record.version, record.labels) == ("orders", "1.4.0", {"tier": "core"})
    assert record.endpoints == ("place",)
    assert record.schemas == {"place": service._endpoints["place"].schema}
    assert decode_record(msgspec.msgpack.encode((record,))) == (record,)


async def one_text(message: str) -> None: ...


async def two_texts(message: int, other: int) -> None: ...


async def only_event(event: Event[Any]) -> None: ...


def test_invalid_subscriptions_are_rejected_when_declared() -> None:
    service = Service("mail")

    with pytest.raises(TypeError, match=r'use @service.on\("topic"\)'):
        service.on(two_texts)  # type: ignore[arg-type]
    for handler in (two_texts, only_event):
        with pytest.raises(TypeError, match="must accept the message value as its first"):
            service.on("order.*", durable=True, group="mail")(handler)
    with pytest.raises(TypeError, match="mail: attempts, ordered and start require durable=True"):
        service.on("order.*", attempts=3)
    with pytest.raises(TypeError, match="require durable=True"):
        service.on("order.*", start="latest")
    with pytest.raises(TypeError, match='requires a consumer group, such as group="mail"'):
        service.on("order.*", durable=True)
    with pytest.raises(ValueError, match='start must be "earliest" or "latest"'):
        service.on("order.*", durable=True, group="mail", start="new")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=r"'order.#': use `\*\*` to match all subtopics"):
        service.on("order.#")
    with pytest.raises(ValueError, match=r"mail: attempts must be between 1 and 65536, got 0"):
        service.on("order.*", durable=True, attempts=0)
    with pytest.raises(ValueError, match="at most 128 characters long, got 129"):
        service.on("order.*", durable=True, group="g" * 129)(two_texts)


def test_a_handler_with_a_group_must_choose_its_guarantee() -> None:
    service = Service("mail")

    with pytest.raises(TypeError, match=r'durable=False, or durable=True, start="latest"'):
        service.on("order.placed", group="mail")

    service.on("order.placed", group="mail", durable=False)
    service.on("order.placed", group="mail", durable=True)
    service.on("order.placed")


def test_invalid_checks_are_rejected_when_declared() -> None:
    service = Service("shop")

    @service.check
    async def database() -> None: ...

    def of_table(table: str) -> None: ...

    with pytest.raises(
        ValueError, match="service 'shop' already defines a health check named 'database'"
    ):
        service.check(every=5.0)(database)
    with pytest.raises(TypeError, match=r"shop\.of_table must not take any parameters"):
        service.check(of_table)  # type: ignore[type-var]
    for options in ({"every": 0.0}, {"timeout": float("nan")}, {"fail_after": 0}):
        with pytest.raises(
            ValueError, match="check for 'shop' requires a positive `every` and `timeout`"
        ):
            service.check(**options)
    with pytest.raises(TypeError, match="every must be a number of seconds, got str '5'"):
        service.check(every="5")  # type: ignore[call-overload]
    assert [check.name for check in service._checks.values()] == ["database"]


def test_invalid_leader_tasks_are_rejected_when_declared() -> None:
    service = Service("shop")

    @service.leader_task
    def audit(lease: Lease) -> None: ...

    async def numbers() -> AsyncIterator[int]:
        yield 1

    with pytest.raises(
        ValueError, match="service 'shop' already defines a leader task named 'audit'"
    ):
        service.leader_task(audit)
    with pytest.raises(TypeError, match=r"the leader task shop\.two_texts has too many parameters"):
        service.leader_task(two_texts)
    with pytest.raises(TypeError, match=r"use @service\.leader_task without parentheses"):
        service.leader_task(None)  # type: ignore[type-var]
    with pytest.raises(TypeError, match=r"the leader task shop\.numbers must not be a generator"):
        service.leader_task(numbers)
    assert [task.election for task in service._leader_tasks.values()] == ["shop.audit"]
    assert not all(map(is_async, declared_functions([service])))
