"""Operators see masks for the secrets in events, buckets and tables. Applications don't."""

import json
import pickle
from base64 import b64encode
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any

import msgspec
import pytest
import trio
from pydantic import (
    BaseModel,
    PlainSerializer,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    field_serializer,
)
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._admin.operations.event import tail
from microos._base.encoding.codec import encode
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos._base.values import Codec, codec_of
from microos._base.values.secrets import MASK, Masked
from microos._base.values.writer import Format
from microos._node.declared_secrets import SUBJECTS_MAX
from microos._node.internals import features_of
from microos._peering.messages import EventsRequest
from microos.event._log.commands import CopyOffset
from microos.http import create_app
from microos.testing import Clusters, clusters
from tests.support.simulator.scenario import Cluster, run_cluster

TEXT = "tulip-7"


class User(BaseModel):
    name: str


class Login(User):
    password: SecretStr


class RevealingLogin(Login):
    @field_serializer("password")
    def reveal(self, password: SecretStr) -> str:
        return password.get_secret_value()


@dataclass
class Card:
    pin: SecretBytes


def unwrap(secrets: list[SecretStr]) -> list[str]:
    return [each.get_secret_value() for each in secrets]


LOGIN = Login(name="ann", password=SecretStr(TEXT))
REAL = {"name": "ann", "password": TEXT}
SHOWN = {"name": "ann", "password": MASK}


@pytest.mark.parametrize("format", ["msgpack", "json"])
@pytest.mark.parametrize(
    ("hint", "value", "shown"),
    [
        (SecretStr, SecretStr(TEXT), MASK),
        (Login, LOGIN, SHOWN),
        (Login, REAL, SHOWN),
        (list[Login], [LOGIN] * 9, [SHOWN] * 9),
        (Annotated[list[SecretStr], PlainSerializer(unwrap)], [SecretStr(TEXT)], [MASK]),
        (Any, LOGIN, SHOWN),
        (Any, RevealingLogin(name="ann", password=SecretStr(TEXT)), SHOWN),
        (Any, [Card(SecretBytes(b"\xff"))] * 9, [{"pin": MASK}] * 9),
        (dict[str, Any], {"logins": (LOGIN,)}, {"logins": (SHOWN,)}),
        (Any, {"$microos.secrets": [None, 1]}, {"$microos.secrets": [None, 1]}),
    ],
)
def test_a_marked_value_is_masked_or_read_in_full(
    hint: Any, value: Any, shown: Any, format: Format
) -> None:
    codec = codec_of(hint, "")
    stored = codec.encode_marked(value, "", format)
    unmarked = codec.encode(value, "", format)

    assert codec_of(Masked, "").decode_marked(stored, format) == shown
    assert codec.decode_marked(stored, format) == codec.decode_marked(unmarked, format)


def test_other_applications_find_the_fields_of_a_marked_record() -> None:
    stored = codec_of(Login, "").encode_marked(LOGIN, "", "json")

    assert json.loads(stored).items() > REAL.items()


@pytest.mark.parametrize("hint", [Any, User, dict[str, Any]])
def test_a_value_without_secrets_is_neither_searched_nor_marked(
    hint: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    codec = codec_of(hint, "")
    value = {"name": "ann"} if hint is User else {"user": User(name="ann")}
    monkeypatch.delattr(Codec, "secrets_in")

    assert codec.encode_marked(value, "") == codec.encode(value)


def test_events_and_dead_letters_are_masked_but_handlers_get_the_secret() -> None:
    received: list[Login] = []
    mailer = microos.Service("mailer")

    @mailer.on("login", group="mailer", durable=True, attempts=1)
    async def reject(login: Login) -> None:
        received.append(login)
        raise ValueError("no mail today")

    @mailer.on("hint")
    async def listen(login: Login) -> None:
        received.append(login)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.topic("login").publish(LOGIN)
        await node.publish("hint", LOGIN)
        await node.events.topic("later", Login).publish(LOGIN, delay=2.0)
        await cluster.sleep(10.0)

        assert received == [LOGIN, LOGIN]
        for topic in ("login", "login.dlq", "later"):
            (shown,) = await cluster.ask(0, "event.search", topic=topic)
            (real,) = await node.events.search(topic)
            assert (shown["value"], real.value) == (SHOWN, REAL)
        (letter,) = await cluster.ask(0, "event.dead_letters", group="mailer")
        assert json.loads(letter["value_json"]) == SHOWN

    run_cluster(scenario, 1, services=lambda index: [mailer])


def test_a_consumer_on_another_node_declares_the_secrets_of_plain_events() -> None:
    mailer = microos.Service("mailer")

    @mailer.on("login.*", group="mailer", durable=True, attempts=1)
    async def reject(logins: list[Login]) -> None:
        raise ValueError("no mail today")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for topic in ("login.web", "other"):
            await cluster[0].events.topic(topic).publish([REAL])
        await cluster.sleep(5.0)

        for topic, expected in (("login.web", SHOWN), ("login.web.dlq", SHOWN), ("other", REAL)):
            (shown,) = await cluster.ask(0, "event.search", topic=topic)
            assert shown["value"] == [expected]
        (letter,) = await cluster.ask(0, "event.dead_letters", group="mailer")
        assert json.loads(letter["value_json"]) == [SHOWN]

    run_cluster(scenario, 2, services=lambda index: [mailer] * index)


def test_a_typed_read_on_another_node_declares_the_secrets_of_config() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("db", {"login": {**REAL, "password": "old-tulip"}})
        await cluster[0].config.set("db", {"login": REAL, "all": [REAL], "key": TEXT, "port": 1})
        for path, hint in (("db.login", Login), ("db.all", list[Login]), ("db.key", SecretStr)):
            cluster[1].config.value(path, hint)
        await cluster.sleep(1.0)

        mask = "(secret)"
        shown = {"login": {**REAL, "password": mask}, "all": mask, "key": mask, "port": 1}
        assert (await cluster.ask(0, "config.get", path="db"))["value"] == shown
        assert (await cluster.ask(0, "config.get", path="db.login.password"))["value"] == mask
        assert "tulip" not in str(await cluster.ask(0, "config.diff", path="db", first=1))
        assert "tulip" not in str(await cluster.ask(0, "config.sources", path="db.login"))
        assert cluster[0].config.get("db.login") == REAL

    run_cluster(scenario, 2)


@pytest.mark.parametrize("durable", [False, True])
def test_a_bucket_is_masked_even_after_an_update_without_the_type(durable: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        logins = node.kv.bucket("logins", Login, durable=durable)
        await logins.put("ann", LOGIN)

        for hint, initial in ((Any, {}), (User, User(name="")), (Login, LOGIN)):
            bucket = node.kv.bucket("logins", hint, durable=durable)
            await bucket.update("ann", lambda value: value, initial=initial)
            assert (await cluster.ask(0, "kv.get", bucket="logins", key="ann"))["value"] == SHOWN
        assert (await cluster.ask(0, "kv.scan", bucket="logins"))[0]["value"] == SHOWN

        with pytest.raises(microos.RejectedError, match="would replace a secret"):
            await cluster.ask(0, "kv.put", bucket="logins", key="ann", value=SHOWN)
        await cluster.ask(0, "kv.put", bucket="logins", key="stars", value=MASK)
        assert await logins.get("ann") == LOGIN

    run_cluster(scenario, 1)


class Row(msgspec.Struct, array_like=True):
    name: str
    password: RootModel[SecretStr]


@pytest.mark.sim
def test_declared_secrets_stay_masked_when_their_process_is_gone(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, reader = cluster[0], cluster[3]
        await node.kv.bucket("logins").put("ann", REAL)
        await node.kv.bucket("rows").put("ann", ["ann", TEXT])
        await node.kv.bucket("others").put("ann", REAL)
        await node.events.topic("login").publish(REAL)
        await node.config.set("login", REAL)

        # The process stops at once, like a script. Another one declares something at the same time.
        reader.kv.bucket("logins", Login)
        reader.events.topic("login", Login)
        reader.config.value("login", Login)
        cluster[1].kv.bucket("rows", Row)
        await cluster.stop(3)
        await cluster.sleep(1.0)

        async def shown(operation: str, **arguments: Any) -> str:
            return str(await cluster.ask(0, operation, **arguments))

        for text in (
            await shown("kv.get", bucket="logins", key="ann"),
            await shown("kv.scan", bucket="logins"),
            await shown("kv.get", bucket="rows", key="ann"),
            await shown("event.search", topic="login"),
            await shown("config.get", path="login"),
        ):
            assert "ann" in text
            assert TEXT not in text
        assert TEXT in await shown("kv.get", bucket="others", key="ann")
        with pytest.raises(microos.RejectedError, match="would replace a secret"):
            await cluster.ask(0, "kv.put", bucket="logins", key="ann", value=SHOWN)

        # Deleting the list forgets only what no running process declares.
        await node.config.delete("secret-fields", namespace="microos")
        await cluster.sleep(10.0)
        assert TEXT in await shown("kv.get", bucket="logins", key="ann")
        assert TEXT not in await shown("kv.get", bucket="rows", key="ann")

    run_cluster(scenario, 4, seed=seed)


@pytest.mark.sim
def test_a_restore_keeps_what_was_declared_after_the_backup(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.config.set("login", REAL)
        backup = await node.backup()
        cluster[2].config.value("login", Login)
        await cluster.stop(2)

        await node.restore(backup)

        shown = str(await cluster.ask(0, "config.get", path="login"))
        assert "ann" in shown
        assert TEXT not in shown

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.parametrize("limit", ["DOCUMENTS_MAX", "DOCUMENTS_BYTES_MAX"])
def test_secrets_are_declared_although_the_config_is_full(limit, monkeypatch) -> None:
    monkeypatch.setattr(f"microos._base.limits.{limit}", 0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with pytest.raises(microos.LimitError):
            await cluster[0].config.set("login", REAL)
        await cluster[0].kv.bucket("logins").put("ann", REAL)
        cluster[1].kv.bucket("logins", Login)
        await cluster.sleep(1.0)

        assert (await cluster.ask(0, "kv.get", bucket="logins", key="ann"))["value"] == SHOWN

    run_cluster(scenario, 2)


def test_declared_secrets_are_not_data_that_a_last_node_loses(caplog) -> None:
    with blocking.open(settings=microos.Settings.local()) as node:
        node.kv.bucket("logins", Login)
        with node.config.watch("secret-fields", namespace="microos") as versions:
            next(each for each in versions if each.value)

    assert not [message for message in caplog.messages if "documents" in message]


def test_the_secrets_of_any_number_of_buckets_are_masked() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        for tenant in range(SUBJECTS_MAX + 10):
            name = node.kv.bucket(f"logins-{tenant}", Login).name
        await node.kv.bucket(name).put("ann", REAL)
        await cluster.sleep(1.0)

        assert (await cluster.ask(0, "kv.get", bucket=name, key="ann"))["value"] == SHOWN
        recorded = node.config.get("secret-fields.declarations", namespace="microos")
        assert len(recorded) == SUBJECTS_MAX + 1

    run_cluster(scenario, 1)


def test_a_running_tail_masks_what_is_declared_later() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        caller = SimpleNamespace(
            node=node,
            is_application=False,
            sends_json=True,
            confirm_start=trio.lowlevel.checkpoint,
            wait_for_share=None,
        )
        await node.events.topic("login").publish({})

        async with aclosing(tail(node, "login", since=1.0, caller=caller)) as events:
            await anext(events)
            node.subscribe("login", type=Login)
            await node.events.topic("login").publish(REAL)
            assert (await anext(events)).value == SHOWN

    run_cluster(scenario, 1)


@pytest.mark.parametrize("protocol", [2, pickle.HIGHEST_PROTOCOL])
def test_a_pickle_is_masked_wherever_it_starts(protocol: int) -> None:
    def shown(value: bytes) -> Any:
        return codec_of(Masked, "").decode_marked(codec_of(bytes, "").encode_marked(value, ""))

    pickled = pickle.dumps(LOGIN, protocol)

    assert TEXT.encode() in pickled
    assert shown(pickled) == shown(bytes(32) + b'"key"\n' + pickled) == MASK
    assert shown(b"The end.") == b"The end."


@pytest.mark.parametrize("durable", [False, True])
def test_only_an_application_increments_a_secret_number(durable: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kv = cluster[0].kv
        await kv.bucket("pins", Secret[int], durable=durable).put("ann", Secret[int](4711))

        assert await kv.bucket("pins", int, durable=durable).incr("ann") == 4712
        assert (await cluster.ask(0, "kv.get", bucket="pins", key="ann"))["value"] == MASK
        with pytest.raises(microos.RejectedError, match="would show a secret"):
            await cluster.ask(0, "kv.incr", bucket="pins", key="ann", amount=0)

    run_cluster(scenario, 1)


@pytest.mark.sim
def test_a_peer_gets_the_markers_unless_its_release_cannot_read_them(seed: int) -> None:
    @clusters({"eu": (1,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["login"])
        await us[0].events.topic("login").publish(LOGIN)
        await trio.sleep(5)

        (copied,) = await eu.ask(0, "event.search", topic="login")
        assert copied["value"] == SHOWN

        export = await us.ask(0, "peering.export", name="old", topics=["login"])
        authorization = "Basic " + b64encode(export["credential"].encode()).decode()
        request = encode(EventsRequest(("login",), CopyOffset()))
        _, body = await features_of(us[0]).peering.server.respond("events", authorization, request)
        assert TEXT.encode() in body
        assert b"$microos.secrets" not in body

    scenario()


@pytest.fixture(scope="module")
def node() -> Iterator[Any]:
    with blocking.open(settings=microos.Settings.local(secret=format_key(bytes(KEY_SIZE)))) as node:
        node.wait_ready()
        node.db.serve("shop", "sqlite://")
        yield node


def get(node: Any, path: str, token: str = "", **headers: str) -> str:
    client = TestClient(create_app(node), "http://127.0.0.1/api/v1", client=("127.0.0.1", 50000))
    headers["authorization"] = f"Bearer {token or node.http_token}"
    return client.get(path, headers=headers).raise_for_status().text


@pytest.mark.proc
@pytest.mark.slow
def test_the_console_gets_masks_and_an_application_gets_secrets(node: Any) -> None:
    node.kv.bucket("logins", Login).put("ann", LOGIN)
    node.events.topic("login", Login).publish(LOGIN)
    logins = node.db.table("logins", Login, database="shop")
    logins.create("ann", LOGIN)
    logins.update("ann", LOGIN)
    node.db.table("logins", User, database="shop").update("ann", User(name="ann"))
    untyped = node.db.table("logins", database="shop")
    untyped.put("ann", REAL, if_version=untyped.update("ann", untyped.read("ann").value))
    untyped.put("ann", REAL)  # This drops the marker.
    secret = node.auth.accounts.create("ann", scopes=["microos:admin"])
    token = node.auth.issue("ann", secret).access_token

    assert [record.value for record in logins.search(name="ann")] == [LOGIN]
    table = "/databases/shop/logins"
    for path in ("/store/logins/ann", "/events?topic=login", table, f"{table}/ann"):
        for shown in (get(node, path), get(node, path, token, **{"x-microos-console": "1"})):
            assert MASK in shown
            assert TEXT not in shown
        assert TEXT in get(node, path, token)


@pytest.mark.proc
@pytest.mark.slow
def test_a_cached_result_with_a_secret_is_masked(node: Any) -> None:
    @microos.cached(ttl=60.0, name="credentials")
    def credentials() -> Login:
        return LOGIN

    assert [credentials(), credentials()] == [LOGIN, LOGIN]
    (name,) = [each for each in node.kv.buckets() if "credentials" in each]
    assert MASK in [value for _, value in node.kv.bucket(name, Masked).scan(b"")]


@pytest.mark.proc
@pytest.mark.slow
def test_editing_config_keeps_a_declared_secret(node: Any) -> None:
    login = node.config.value("login", Login)
    login.set(LOGIN)
    secret = node.auth.accounts.create("bob", scopes=["microos:admin"])
    headers = {"authorization": f"Bearer {node.auth.issue('bob', secret).access_token}"}
    client = TestClient(create_app(node), "http://127.0.0.1/api/v1", headers=headers)

    shown = get(node, "/config/login")
    edited = json.loads(shown)["data"]["value"] | {"name": "bob"}
    client.put("/config/login", json={"value": edited}).raise_for_status()

    assert TEXT not in shown
    assert login.current == Login(name="bob", password=SecretStr(TEXT))


@pytest.mark.proc
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["", "redis_url", "postgresql"])
def test_every_read_of_a_bucket_understands_the_marker(
    engine: str, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(engine) if engine else ""
    with blocking.open(settings=microos.Settings.local(kv={"backend": url})) as node:
        node.wait_ready()
        logins = node.kv.bucket("marked", Login, near_cache=True, evict=True)
        logins.put_many({"ann": LOGIN})
        logins.expire("ann", 60.0)

        assert logins.update("ann", lambda login: login, initial=LOGIN) == LOGIN
        assert [logins.get("ann", consistency="one") for _ in range(3)] == [LOGIN] * 3
        assert logins.get_many(["ann"]) == dict(logins.scan()) == {"ann": LOGIN}
        with logins.watch("ann") as items:
            assert next(items).value == LOGIN
        assert node.kv.bucket("marked", Masked, evict=True).get("ann") == SHOWN


@pytest.mark.proc
@pytest.mark.slow
def test_postgresql_searches_marked_records_and_relays_their_events(
    node: Any, postgresql: str
) -> None:
    node.db.serve("marked", postgresql)
    logins = node.db.table("marked_logins", Login, database="marked")
    untyped = node.db.table("marked_logins", database="marked")

    with node.events.topic("marked", Masked).subscribe() as events:
        logins.put("ann", LOGIN, publish={"marked": LOGIN})
        assert next(events).value == SHOWN
    untyped.update("ann", {**REAL, "name": "bob"})

    (found,) = logins.search(name="bob", order_by="name")
    assert found.value.password == LOGIN.password
    assert TEXT not in get(node, "/databases/marked/marked_logins/ann")
