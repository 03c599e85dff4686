"""The health endpoints of a WSGI application report a failed node, instead of failing with it."""

import json
from contextlib import closing

import pytest

from microos import blocking
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos.http import WsgiHealthMiddleware
from tests.support.processes import eventually


async def crash() -> None:
    raise ZeroDivisionError("a secret")


def test_a_crashed_node_is_reported_as_unavailable(caplog: pytest.LogCaptureFixture) -> None:
    statuses: list[str] = []
    with closing(blocking.lazy()) as node:
        application = WsgiHealthMiddleware(lambda *_: [], node)
        node.members()  # The first use opens the node.
        tasks = features_of(handle_of(blocking.current_node())).kernel.tasks
        tasks.portal.marshal(tasks.spawn)(crash)
        eventually(lambda: tasks.portal.has_ended, "the node has crashed")

        request = {"REQUEST_METHOD": "GET", "PATH_INFO": "/microos/health/ready"}
        (body,) = application(request, lambda status, headers: statuses.append(status))

    assert statuses == ["503 Service Unavailable"]
    assert json.loads(body)["reason"] == "the node has failed; its log says why"
    assert "ZeroDivisionError: a secret" in caplog.text
