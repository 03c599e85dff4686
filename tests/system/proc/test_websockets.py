"""Runs the guides to WebSockets, server-sent events and Channels with real servers and clients."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

import microos
from microos import blocking
from tests.support.guides import Folder, blocks, commands
from tests.support.processes import TIMEOUT, eventually, free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Folder]:
    folder = Folder(tmp_path, "")
    del folder.environment["MICROOS_NODE"]
    folder.environment["MICROOS_DATA_DIR"] = str(tmp_path / "data")
    yield folder
    folder.close()


def wait_ready(folder: Folder, port: str) -> None:
    command = f"curl --fail localhost:{port}/microos/health/ready"
    eventually(lambda: folder.run(command), "the workers are ready")


def next_event(lines: Iterator[str]) -> dict[str, str]:
    """Return the fields of the next server-sent event, skipping keep-alive comments."""
    fields: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(": ")
        if name:
            fields[name] = value
        elif fields:
            break
    return fields


def test_the_guides_clients_hear_every_worker_and_survive_a_deployment(
    folder: Folder, tmp_path: Path
) -> None:
    folder.install("docs/guides/websockets.md")
    folder.write(blocks("websockets.md", "python"))
    [serve] = commands("websockets.md", "uvicorn")
    set_paid = commands("websockets.md", "curl")[0]
    server = folder.serve(serve)
    wait_ready(folder, folder.port)
    room = f"ws://127.0.0.1:{folder.port}/rooms/1"
    status = f"http://127.0.0.1:{folder.port}/orders/7/status"

    with ExitStack() as stack:
        sockets = [stack.enter_context(connect(room, open_timeout=TIMEOUT)) for _ in range(8)]
        sockets[0].send("hello")
        assert [each.recv(TIMEOUT) for each in sockets] == ["hello"] * 8

        sockets.pop().close()
        settings = microos.Settings(data_dir=tmp_path / "data", client=True)
        with blocking.open(settings=settings) as script:
            script.wait_ready(TIMEOUT)
            eventually(lambda: script.publish("room.1", {"n": 1}) == 7, "a subscription has ended")
        assert [each.recv(TIMEOUT) for each in sockets] == ['{"n":1}'] * 7

        assert folder.run(set_paid)
        lines = stack.enter_context(httpx.stream("GET", status, timeout=TIMEOUT)).iter_lines()
        paid = next_event(lines)
        assert paid["data"] == '"paid"'

        server.send_signal(signal.SIGTERM)
        assert next_event(lines) == {}  # httpx would raise if the response weren't complete.
        for each in sockets:
            with pytest.raises(ConnectionClosed, match="1012"):
                while True:
                    each.recv(TIMEOUT)
        server.wait(TIMEOUT)

    folder.serve(serve)
    wait_ready(folder, folder.port)
    httpx.post(status, params={"status": "shipped"}, timeout=TIMEOUT).raise_for_status()
    headers = {"Last-Event-ID": paid["id"]}
    with httpx.stream("GET", status, headers=headers, timeout=TIMEOUT) as response:
        assert next_event(response.iter_lines())["data"] == '"shipped"'

    headers = {"Last-Event-ID": str(int(paid["id"]) + 10**9)}  # The log can't resume from there.
    with httpx.stream("GET", status, headers=headers, timeout=TIMEOUT) as response:
        lines = response.iter_lines()
        assert next_event(lines)["event"] == "gap"
        assert [next_event(lines)["data"] for _ in range(2)] == ['"paid"', '"shipped"']
    assert "Traceback" not in folder.log and "graceful shutdown exceeded" not in folder.log


DJANGO_PROJECT = {
    "settings.py": """
SECRET_KEY = "-"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "chat.services"
INSTALLED_APPS = ["microos.integrations.django", "chat"]
""",
    "chat/__init__.py": "",
    "chat/services.py": """
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.http import HttpResponse
from django.urls import path

import microos
from microos.integrations.django import node

service = microos.Service("chat")


@service.task
def announce(text: str) -> None:
    async_to_sync(get_channel_layer().group_send)("room", {"type": "line", "text": text})


def view(request):
    announce("from a view")
    node.tasks.enqueue(announce, "from a task")
    return HttpResponse("sent")


urlpatterns = [path("", view)]
""",
    "asgi.py": """
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.routing import ProtocolTypeRouter
from django.core.asgi import get_asgi_application


class Chat(AsyncWebsocketConsumer):
    groups = ["room"]

    async def receive(self, text_data):
        await self.channel_layer.group_send("room", {"type": "line", "text": text_data})

    async def line(self, message):
        await self.send(message["text"])


app = ProtocolTypeRouter({"http": get_asgi_application(), "websocket": Chat.as_asgi()})
""",
}


def test_a_channels_group_spans_workers_views_tasks_and_commands(
    folder: Folder, tmp_path: Path
) -> None:
    folder.install("docs/guides/channels.md")
    [layers] = blocks("channels.md", "python").values()
    layers += f'CHANNEL_LAYERS["default"]["CONFIG"] = {{"timeout": {TIMEOUT}}}'
    (tmp_path / "chat").mkdir()
    folder.write({**DJANGO_PROJECT, "settings.py": DJANGO_PROJECT["settings.py"] + layers})
    folder.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    # Two servers that share the data directory stand for two workers. One port would leave it to
    # the kernel whether both get a socket.
    ports = [folder.port, str(free_port())]
    servers = [folder.start(f"uvicorn asgi:app --port {port}") for port in ports]
    for port in ports:
        wait_ready(folder, port)

    with ExitStack() as stack:
        urls = [f"ws://127.0.0.1:{port}" for port in ports]
        sockets = [stack.enter_context(connect(url, open_timeout=TIMEOUT)) for url in urls]
        sockets[-1].send("from a socket")
        assert [each.recv(TIMEOUT) for each in sockets] == ["from a socket"] * 2

        assert folder.run("curl localhost:8000/") == "sent", folder.log
        for each in sockets:
            assert {each.recv(TIMEOUT), each.recv(TIMEOUT)} == {"from a view", "from a task"}

        script = "from chat.services import announce; announce('from a command')"
        assert folder.start(f'django-admin shell -c "{script}"').wait(TIMEOUT) == 0, folder.log
        assert [each.recv(TIMEOUT) for each in sockets] == ["from a command"] * 2

        for server in servers:
            server.send_signal(signal.SIGTERM)
        for server in servers:
            server.wait(TIMEOUT)
    assert "Traceback" not in folder.log
