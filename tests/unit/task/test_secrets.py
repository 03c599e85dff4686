"""A task receives its secrets, and nothing that an operator reads shows them."""

from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any

import msgspec
import pytest
import trio
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    field_serializer,
)

from microos import RejectedError, RemoteError, Service, remote
from microos._admin.operations.tasks import show
from microos._base.values import UNTYPED, codec_of
from microos._base.values.secrets import MASK, add_marker, mask, split_marker
from microos._node.internals import features_of
from tests.support.simulator.scenario import Cluster, run_cluster

TEXT = "hunter2"
KEY = SecretStr(TEXT)


class Login(BaseModel):
    user: str
    key: SecretStr


class RevealingLogin(Login):
    @field_serializer("key")
    def reveal(self, key: SecretStr) -> str:
        return key.get_secret_value()


@dataclass
class Card:
    pin: SecretBytes


class Session(msgspec.Struct, array_like=True):
    login: Login


LOGIN = Login(user="ann", key=KEY)
SHOWN = {"user": "ann", "key": MASK}


@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (SecretStr, TEXT, MASK),
        (Annotated[SecretStr, Field(min_length=3)], TEXT, MASK),
        (SecretStr | int, TEXT, MASK),
        (list[SecretStr | None], [KEY, None], [MASK, None]),
        (dict[str, tuple[int, SecretStr]], {"a": (1, KEY)}, {"a": [1, MASK]}),
        (dict[SecretStr, int], {KEY: 1}, {MASK: 1}),
        (set[SecretStr] | int, {KEY}, [MASK]),
        (Login, LOGIN, SHOWN),
        (Login, {"user": "ann", "key": TEXT}, SHOWN),
        (RevealingLogin, RevealingLogin(user="ann", key=KEY), SHOWN),
        (RootModel[list[SecretStr]], RootModel[list[SecretStr]]([KEY]), [MASK]),
        (Card, Card(SecretBytes(b"\xff")), {"pin": MASK}),
        (Session, Session(LOGIN), [SHOWN]),
        (Any, {"logins": (LOGIN,)}, {"logins": (SHOWN,)}),
        (tuple[Secret[int], int], (Secret(1234), 5), [MASK, 5]),
        (tuple[Secret[date], int], (Secret(date(2000, 1, 1)), 5), MASK),
    ],
)
def test_a_secret_is_masked_wherever_it_is(hint: Any, value: Any, shown: Any) -> None:
    codec = codec_of(hint, "test")
    data = codec.encode_argument(value, "test")

    digests, unmarked = split_marker(add_marker(data, codec.secrets_in(value)))

    assert unmarked == data
    assert mask(UNTYPED.decode(data), digests) == shown


@pytest.mark.sim
def test_no_fate_of_a_task_reveals_its_secret() -> None:
    shop, received = Service("shop"), []

    def reject(key: SecretStr) -> SecretStr:
        raise ValueError(f"{key.get_secret_value()} is too weak")

    @shop.task(attempts=1)
    async def pay(login: Login) -> None:
        received.append(login)
        raise ValueError(f"declined {login}")

    @shop.task
    async def register(key: Annotated[SecretStr, AfterValidator(reject)]) -> None: ...

    @shop.task
    async def rotate(old: SecretStr, new: SecretStr) -> None: ...

    @remote("shop.rotate")
    async def rotate_carelessly(old: SecretStr, new: str) -> None: ...

    @remote("absent.pay")
    async def pay_elsewhere(login: Login) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        failed = await tasks.enqueue(pay, login=LOGIN)
        with pytest.raises(RemoteError):
            await failed.result()
        await failed.retry()
        waiting = await tasks.with_options(delay=3600).enqueue(pay_elsewhere, LOGIN)
        careless = await tasks.enqueue(rotate_carelessly, SecretStr("old"), TEXT)
        plain = {"user": "ann", "key": TEXT}
        untyped = await tasks.enqueue(remote("shop.pay", returns=None), plain)
        invalid = await tasks.enqueue(remote("shop.register", returns=None), TEXT)
        with pytest.raises(RejectedError, match=r"\.\.\. is too weak"):
            await tasks.enqueue(register, KEY)
        with pytest.raises(TypeError, match=r"declare it as SecretStr.* typed stub"):
            await tasks.enqueue(remote("shop.register", returns=None), KEY)
        await cluster.sleep(3.0)

        assert received == [LOGIN] * 3
        assert (await failed.details()).arguments == {"login": SHOWN}
        assert "is too weak" in (await invalid.status()).error
        for handle in (failed, waiting, untyped, invalid, careless):
            shown = repr(await show(cluster[0], handle.id, timeout=5))
            assert MASK in shown and TEXT not in shown

    run_cluster(scenario, 1, services=lambda index: [shop])


@pytest.mark.slow
@pytest.mark.sim
def test_a_draining_worker_still_says_which_functions_take_secrets() -> None:
    shop = Service("shop")

    @shop.task
    async def pay(key: SecretStr) -> None:
        await trio.sleep(3.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        handle = await cluster[0].tasks.enqueue(remote("shop.pay", returns=None), TEXT)
        workers = features_of(cluster[0]).task_store.state_machine.workers
        await cluster.sleep(1.0)
        assert (await handle.status()).state == "running"

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.stop, 1)
            await cluster.wait_until(lambda: not workers.schedulable, 1.0)
            assert (await handle.details()).arguments == {0: MASK}

    run_cluster(scenario, 2, services=lambda index: [shop] * index)
