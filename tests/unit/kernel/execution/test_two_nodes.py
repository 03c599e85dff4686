"""One node's thread never touches the trio objects of another node in the process."""

import threading
from typing import Any

import pytest
import trio

import microos
from microos import blocking
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.portal import PortalRequest
from tests.support.app import PATIENCE, SETTINGS

pytestmark = pytest.mark.slow

open_blocking: Any = blocking.open


def test_a_cancelled_handler_cancels_its_request_in_the_other_nodes_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gateway = microos.Service("gateway")
    ended = threading.Event()
    in_own_thread = []
    cancel = PortalRequest._cancel

    def spy(request: PortalRequest) -> None:
        in_own_thread.append(request._portal.is_in_node_thread())
        cancel(request)

    @gateway.rpc(timeout=0.5)
    def wait() -> None:
        try:
            front_ends_of(other).threads._run(trio.Event().wait(), PATIENCE)
        finally:
            ended.set()

    monkeypatch.setattr(PortalRequest, "_cancel", spy)
    with (
        open_blocking(gateway, settings=SETTINGS) as node,
        open_blocking(settings=SETTINGS) as other,
    ):
        node.wait_ready(PATIENCE)
        with pytest.raises(microos.UncertainError):
            node.call(wait)
        assert ended.wait(PATIENCE)

    assert set(in_own_thread) == {True}


def test_a_tasks_activity_tracks_nothing_in_the_other_nodes_thread() -> None:
    gateway = microos.Service("gateway")

    def is_tracked(each: Any) -> bool:
        return front_ends_of(each).threads.run_now(current_activity.get) is not None

    @gateway.task
    def look() -> list[bool]:
        return [is_tracked(node), is_tracked(other)]

    with (
        open_blocking(gateway, settings=SETTINGS) as node,
        open_blocking(settings=SETTINGS) as other,
    ):
        assert node.tasks.enqueue(look).result() == [True, False]
