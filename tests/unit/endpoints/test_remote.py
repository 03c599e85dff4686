"""Endpoints declared by their callers."""

import datetime
import threading
from decimal import Decimal
from typing import Any

import msgspec
import pytest

from microos._base.values import codec_of
from microos._endpoints.remote import contract_of, remote
from microos.errors import RemoteProtocolError
from microos.service._service import Service
from tests.unit.service.contract import Order, Receipt, charge
from tests.unit.service.nodes import Contract

orders = Service("orders")


@orders.rpc(idempotent=True, timeout=0.5)
async def place(order: Order) -> Receipt:
    return Receipt(order.id, order.total_cents)


@pytest.mark.parametrize("callee", [charge, place])
def test_remotes_and_handlers_are_contracts(callee: object) -> None:
    contract: Contract = contract_of(callee)

    assert contract.idempotent
    assert contract.decode(msgspec.msgpack.encode(Receipt("o1", 3))) == Receipt("o1", 3)


def test_a_contract_has_the_name_and_the_timeout_declared() -> None:
    assert (contract_of(place).name, contract_of(place).timeout) == ("orders.place", 0.5)
    assert (contract_of(charge).name, contract_of(charge).timeout) == ("payments.charge", None)


@pytest.mark.parametrize("callee", [print, "payments.charge", None, orders])
def test_an_invalid_callee_is_rejected_with_advice(callee: object) -> None:
    with pytest.raises(TypeError, match=r'pass microos\.remote\("service\.function", returns='):
        contract_of(callee)


def test_arguments_are_encoded_as_a_messagepack_array() -> None:
    body = contract_of(charge).encode(("o1", Order("o1", "visa", 2), 3))

    assert msgspec.msgpack.decode(body) == [
        "o1",
        {"id": "o1", "card": "visa", "total_cents": 2},
        3,
    ]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC), datetime.datetime),
        (Decimal("1.50"), Decimal),
        ({1: "one", 2: "two"}, dict[int, str]),
        ({"a": {"b"}}, dict[str, set[str]]),
        (b"\x00", bytes),
        (None, type(None)),
    ],
)
def test_types_that_msgspec_supports_can_be_arguments(value: object, kind: Any) -> None:
    (back,) = codec_of(tuple[kind], "test").decode(contract_of(charge).encode((value,)))

    assert back == value


def endless() -> list[Any]:
    found: list[Any] = []
    found.append(found)
    return found


@pytest.mark.parametrize("value", [threading.Lock(), 1j, 2**70, "\ud800", endless(), object()])
def test_an_argument_that_cannot_be_encoded_is_rejected(value: object) -> None:
    with pytest.raises(TypeError, match=r"payments\.charge: cannot encode the value"):
        contract_of(charge).encode((value,))


def test_a_response_of_another_type_names_both_declarations() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        contract_of(charge).decode(msgspec.msgpack.encode({"order_id": 1}))

    assert str(caught.value) == (
        "payments.charge: the client stub declares the return type Receipt, but the handler "
        "returned a different type: Expected `str`, got `int` - at `$.order_id`; update the "
        "declaration to match the handler"
    )


@pytest.mark.parametrize("name", ["charge", ".charge", "payments.", "", "p." + "c" * 128])
def test_a_name_without_service_and_function_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match=r"form service\.function with at most 128"):
        remote(name, returns=int)


@pytest.mark.parametrize("timeout", [0.0, -1.0, float("nan")])
def test_a_timeout_that_is_not_positive_is_rejected(timeout: float) -> None:
    with pytest.raises(ValueError, match="the timeout must be positive or inf"):
        remote("a.b", returns=int, timeout=timeout)


@pytest.mark.parametrize("returns", [object, Order | Receipt, threading.Thread])
def test_a_result_that_cannot_be_decoded_is_rejected_when_declared(returns: Any) -> None:
    with pytest.raises(TypeError, match=r"a\.b: the type .* is not supported"):
        remote("a.b", returns=returns)


async def test_a_remote_called_without_an_open_node_raises() -> None:
    with pytest.raises(RuntimeError, match="no node is open in this process"):
        await charge("o1", "visa", 3)
