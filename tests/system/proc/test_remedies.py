"""Resolves incidents on a real node with the commands that the runbooks recommend."""

import json
from collections.abc import Callable
from typing import Any

import pytest

import microos
from microos import blocking
from tests.support import terminal
from tests.support.processes import CLUSTER, Process, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SETTINGS = microos.Settings.local(cluster=CLUSTER)

Run = Callable[[str], Any]


@pytest.fixture
def run(single_node: Process) -> Run:
    """Run a command that must succeed, and return its JSON output."""

    def run_command(line: str) -> Any:
        target = ("--node", single_node.address, "--cluster", CLUSTER)
        ended = terminal.microos(*target, "--json", *line.split())
        assert ended.returncode == 0, ended.stderr
        return json.loads(ended.stdout)

    return run_command


def test_failed_events_are_listed_retried_and_skipped(run: Run, single_node: Process) -> None:
    mailer = microos.Service("mailer")
    broken, handled = {"ann", "bob", "eve", "joe"}, []

    @mailer.on("mail.once", group="once", durable=True, attempts=1)
    def send(name: str) -> None:
        if name in broken:
            raise OSError(f"no mailbox for {name}")
        handled.append(name)

    @mailer.on("mail.insist", group="insist", durable=True, attempts=1000)
    def insist(name: str) -> None:
        raise OSError(f"no mailbox for {name}")

    def dead_letters() -> dict[str, str]:
        found = run("event dead-letters once")
        return {each["error"].split()[-1]: each["id"] for each in found}

    with blocking.open(mailer, settings=SETTINGS, seeds=[single_node.address], client=True) as node:
        eventually(lambda: len(run("event groups")) == 2, "the groups exist")
        node.events.topic("mail.insist").publish("ann")
        for name in broken:
            node.events.topic("mail.once").publish(name)

        (poison,) = eventually(lambda: run("event failing insist"), "the event is failing")
        run(f"event skip insist {poison['id']} --yes")
        eventually(lambda: not run("event failing insist"), "the event is skipped")

        eventually(lambda: dead_letters().keys() == broken, "all events are dead letters")
        ids = dead_letters()
        broken.remove("ann")
        run(f"event retry once {ids['ann']}")
        run(f"event skip once {ids['bob']} --yes")
        eventually(lambda: handled == ["ann"], "the dead letter is handled")
        eventually(lambda: dead_letters().keys() == {"eve", "joe"}, "two dead letters remain")
        run("event discard once --yes")
        eventually(lambda: not dead_letters(), "all dead letters are discarded")


def test_a_lock_is_released_by_its_fencing_token(run: Run, single_node: Process) -> None:
    def hold_until_evicted() -> None:
        with node.sync.lock("ledger"):
            (held,) = eventually(lambda: run("locks"), "the lock is listed")
            run(f"unlock ledger {held['token']} --yes")
            eventually(lambda: node.sync.owner("ledger") is None, "the holder has noticed")

    with (
        blocking.open(settings=SETTINGS, seeds=[single_node.address], client=True) as node,
        pytest.raises(microos.LeaseLostError),
    ):
        hold_until_evicted()


def test_a_retired_service_is_listed_until_it_is_forgotten(run: Run, single_node: Process) -> None:
    def listed() -> list[Any]:
        return [each for each in run("health")["services"] if each["service"] == "fax"]

    fax = microos.Service("fax")
    with blocking.open(fax, settings=SETTINGS, seeds=[single_node.address], client=True):
        eventually(listed, "the service is running")
    eventually(lambda: any(each["down_since"] for each in listed()), "the service is down")

    run("forget service fax")

    assert listed() == []


def test_tasks_are_shown_retried_and_cancelled(run: Run, single_node: Process) -> None:
    mailer, errors = microos.Service("mailer"), [OSError("no mailbox")]

    @mailer.task(attempts=1, executor="thread")
    def remind(name: str) -> None:
        if errors:
            raise errors.pop()

    with blocking.open(mailer, settings=SETTINGS, seeds=[single_node.address], client=True) as node:
        node.tasks.enqueue(remind, "ann", id="now")
        node.tasks.enqueue(remind, "bob", id="later", delay=1e6)
        eventually(lambda: run("task list --state failed"), "the task has failed")

        run("task retry now")
        run("task cancel later --yes")

        eventually(lambda: run("task show now")["state"] == "succeeded", "the task is retried")
        assert run("task show later")["state"] == "cancelled"
        deleted = run("task bulk delete mailer.remind cancelled --yes")
        assert deleted == {"count": 1, "spared": 0, "given_up": 0, "notice": ""}
        run("task delete now --yes")
        assert run("task list") == []
