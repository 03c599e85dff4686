"""What an account can make a Celery worker do, and what it gets to see of a task."""

import json
import os
import re
from base64 import b64encode
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import httpx
import pytest

from microos import Settings, blocking
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.celery_shop_site import Site

pytestmark = [pytest.mark.proc, pytest.mark.slow]

MORE_TASKS = """
import microos

app.conf.accept_content = ["json", "pickle"]
app.tasks["shop.tasks.former"] = app.tasks["shop.tasks.add"]
front = microos.Service("front")

@app.task(bind=True, max_retries=1)
def charge(self, card, pin=None):
    raise self.retry(countdown=0)

@app.task(bind=True, max_retries=0)
def refund(self, card):
    try:
        raise self.retry()
    except self.MaxRetriesExceededError:
        raise ValueError("the bank is closed")

@app.task(bind=True)
def count(self, left):
    if left:
        raise self.retry((left - 1,), countdown=0)

@front.rpc
def order() -> int:
    return (add.s(1, 2) | add.s(4)).delay().get(30)
"""

SECRET = "4111-1111"


class Shop:
    """A worker with the HTTP API, an administrator `root`, and a `web` that may write anything."""

    def __init__(self, site: Site, node: blocking.Node, client: httpx.Client) -> None:
        self.site = site
        self.node = node
        self._client = client
        writes = [f"microos:{area}:write" for area in ("task", "kv", "service")]
        self._tokens = {
            name: node.auth.issue(name, node.auth.accounts.create(name, scopes=scopes)).access_token
            for name, scopes in {"root": ["microos:admin"], "web": writes}.items()
        }
        for resource in ("task.*/*", "kv.*/*"):
            node.auth.policy.allow(resource, scope="")
        node.auth.policy.set_mode("enforce")

    def ask(self, account: str, request: str, **body: Any) -> httpx.Response:
        method, path = request.split()
        headers = {"Authorization": f"Bearer {self._tokens[account]}"}
        return self._client.request(method, path, headers=headers, json=body or None)

    def data(self, account: str, request: str, **body: Any) -> Any:
        response = self.ask(account, request, **body)
        assert response.is_success, response.text
        return response.json()["data"]

    def ended(self, id: str) -> Any:
        def shown() -> Any:
            task = self.data("root", f"GET /tasks/{id}")
            return task if task["state"] in ("succeeded", "failed") else None

        return eventually(shown, "the task has ended")

    def submit(self, function: str, task: str, *arguments: Any, **headers: Any) -> Any:
        """Submit a raw message as the administrator, and return how its task has ended."""
        raw = message(task, *arguments, **headers)
        return self.ended(self.data("root", "POST /tasks", name=function, arguments=raw)["id"])

    def messages_of(self, function: str, count: int) -> list[Any]:
        eventually(lambda: len(self.node.tasks.search(function)) == count, "all have been sent")
        return [self.ended(each.id) for each in reversed(self.node.tasks.search(function))]


def message(task: str, *arguments: Any, **headers: Any) -> list[str]:
    envelope = {
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"task": task, "id": str(uuid4()), **headers},
        "properties": {"delivery_info": {}},
    }
    return [json.dumps(envelope), b64encode(json.dumps([arguments, {}, {}]).encode()).decode()]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    site = Site(tmp_path_factory.mktemp("celery"), "microos[auth,http]")
    with (site.path / "shop/tasks.py").open("a") as file:
        file.write(MORE_TASKS)
    secret = site.environment["MICROOS_SECRET"] = b64encode(os.urandom(32)).decode()
    settings = Settings.local(secret=secret)
    api = f"127.0.0.1:{free_port()}"
    try:
        site.worker(f"shop.tasks:front --http {api}")
        address = re.findall(r"node\.opened .*address=(\S+)", site.log)[0]
        with (
            blocking.open(seeds=[address], client=True, settings=settings) as node,
            httpx.Client(base_url=f"http://{api}/api/v1", timeout=TIMEOUT) as client,
        ):
            yield Shop(site, node, client)
    finally:
        site.close()


def test_only_an_administrator_may_submit_a_message(shop: Shop) -> None:
    name, raw = "celery.shop.tasks.note", message("shop.tasks.note", "by-web")

    assert shop.ask("web", "POST /tasks", name=name, arguments=raw).status_code == 403
    assert shop.ask("web", f"POST /calls/{name}", arguments=raw).is_error
    assert shop.ask("web", "PUT /store/celery.results/a", value="a").status_code == 403

    assert shop.submit(name, "shop.tasks.note", "by-root")["state"] == "succeeded"
    assert shop.site.journal("by-") == ["IDroot"]


def test_an_endpoint_that_an_account_calls_sends_tasks_as_usual(shop: Shop) -> None:
    assert shop.data("web", "POST /calls/front.order", arguments=[])["result"] == 7


@pytest.mark.parametrize("named", ["shop.tasks.note", "celery.shop.tasks.echo"])
def test_a_message_runs_only_the_task_that_it_is_stored_as(shop: Shop, named: str) -> None:
    shop.submit("celery.shop.tasks.note", "shop.tasks.note", "the child knows this task")

    task = shop.submit("celery.shop.tasks.echo", named, "smuggled", shadow="shop.tasks.echo")

    assert "NotRegistered" in task["error"]
    assert shop.site.journal("smuggled") == []


def test_a_task_still_runs_under_a_former_name_or_a_shadow(shop: Shop) -> None:
    code = "print(app.send_task('shop.tasks.former', (1, 2), shadow='shop.tasks.note').get(30))"

    assert shop.site.script(code) == "3"


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_arguments_are_shown_as_celery_describes_them(shop: Shop, serializer: str) -> None:
    id = shop.site.script(
        f"print(add.apply_async((1,), {{'y': 2}}, serializer={serializer!r}, "
        f"link=quiet.si({SECRET!r})))"
    )
    expected = {"args": "(1,)", "kwargs": "{'y': 2}"}

    assert shop.node.tasks.get(id).details().arguments == expected
    assert json.loads(shop.ended(id)["arguments_json"]) == expected


def test_hidden_arguments_stay_hidden_in_retries_and_their_error(shop: Shop) -> None:
    shop.site.script(
        f"charge.apply_async([{SECRET!r}], {{'pin': {SECRET!r}}}, argsrepr='card', kwargsrepr='')"
    )

    first, retry = shop.messages_of("celery.shop.tasks.charge", 2)

    assert "MaxRetriesExceededError" in retry["error"]
    for task in (first, retry):
        assert json.loads(task["arguments_json"]) == {"args": "card", "kwargs": ""}
        assert SECRET not in json.dumps(task)


def test_hidden_arguments_stay_hidden_in_the_cause_of_an_error(shop: Shop) -> None:
    task = shop.ended(shop.site.script(f"print(refund.apply_async([{SECRET!r}], argsrepr='card'))"))

    assert "the bank is closed" in task["error"]
    assert SECRET not in shop.site.log
    assert SECRET not in json.dumps(task)


def test_a_retry_with_other_arguments_shows_those(shop: Shop) -> None:
    shop.site.script("count.delay(1)")

    tasks = shop.messages_of("celery.shop.tasks.count", 2)

    assert [json.loads(each["arguments_json"])["args"] for each in tasks] == ["(1,)", "(0,)"]


def test_a_built_in_task_does_not_show_the_tasks_that_it_carries(shop: Shop) -> None:
    id = shop.site.script(
        f"callback = quiet.si({SECRET!r}).set(argsrepr='card')\n"
        "print(app.send_task('celery.chord_unlock', ('group', callback), countdown=600))"
    )

    assert SECRET not in json.dumps(shop.data("root", f"GET /tasks/{id}"))


@pytest.mark.parametrize("headers", [{}, {"argsrepr": "\ud800", "ratio": float("nan")}])
def test_unusual_headers_do_not_reveal_the_body(shop: Shop, headers: dict[str, Any]) -> None:
    task = shop.submit("celery.shop.tasks.quiet", "shop.tasks.quiet", SECRET, **headers)

    assert list(json.loads(task["arguments_json"])) == ["args", "kwargs"]


def test_a_send_that_is_repeated_stores_its_message_once(shop: Shop) -> None:
    shop.site.script(
        "from microos.integrations.celery import _transport\n"
        "send = _transport.send\n"
        "_transport.send = lambda *arguments: [send(*arguments), send(*arguments)]\n"
        "hostname.apply_async(countdown=600)"
    )

    assert len(shop.node.tasks.search("celery.shop.tasks.hostname")) == 1
