"""What a Celery application's status pages and probes see, compared with Celery's own worker."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.support.celery_sites import Site, on_both, running_site
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.celery_django import use_django

pytestmark = [pytest.mark.proc, pytest.mark.slow]

TASKS = """
import json
from kombu import Queue

app.conf.broker_transport_options = {}  # Redis mustn't deliver a scheduled task twice.
app.conf.task_queues = [Queue("celery"), Queue("mail.out", routing_key="mail")]
inspect = app.control.inspect(timeout=10, limit=1)

@app.task(rate_limit="100/s")
def hold(gate, **options):
    note("started")
    wait_for(gate)

def length(queue):
    with app.connection_for_read() as connection:
        return connection.default_channel.queue_declare(queue, passive=True).message_count

def show(value):
    print(json.dumps(value))
"""


def shown(site: Site, code: str) -> Any:
    return json.loads(site.script(code))


def wait_for_ping(site: Site) -> None:
    ping = "show(app.control.ping(limit=1))"
    eventually(lambda: shown(site, ping), "the worker responds")


def test_inspect_replies_as_celerys_worker_does(tmp_path: Path) -> None:
    def scenario(site: Site) -> Any:
        assert shown(site, "show(app.control.inspect(timeout=0.1).active())") is None
        site.start_worker()
        site.script("""
            hold.apply_async(["later"], task_id="b", eta="2099-01-01T00:00:00+00:00", priority=3)
            hold.apply_async(["gate"], {"x": [1]}, task_id="a", argsrepr="hidden", shadow="other")
        """)
        site.wait_noted("started")
        seen = shown(
            site,
            """
            (name,) = inspect.ping()
            calls = "ping active scheduled reserved registered active_queues stats".split()
            seen = {call: getattr(inspect, call)()[name] for call in calls}
            seen["safe"] = inspect.active(safe=True)[name][0]["args"]
            seen["rates"] = inspect.registered("rate_limit", "name")
            seen["here"] = app.control.inspect([name], timeout=10).reserved()
            seen["elsewhere"] = app.control.inspect(["celery@elsewhere"], timeout=0.1).stats()
            assert abs(seen["active"][0].pop("time_start") - time.time()) < 100
            assert [seen["active"][0].pop("worker_pid")] == seen["stats"]["pool"]["processes"]
            show(seen)
            """,
        )
        stats = seen.pop("stats")
        pool = stats["pool"]
        seen["stats"] = [sorted(stats), sorted(pool), sorted(stats["rusage"])]
        seen["load"] = [sum(stats["total"].values()), pool["max-concurrency"]]
        status, output = site.run("celery", "-A", "tasks", "status")
        seen["status"] = [status, output.strip().rpartition("\n")[2]]
        status, output = site.run("celery", "-A", "tasks", "inspect", "active")
        seen["command"] = [status, "'id': 'a'" in output]
        return seen

    seen = on_both(tmp_path, TASKS, scenario)

    assert [request["kwargs"] for request in seen["active"]] == [{"x": [1]}]
    assert [entry["request"]["id"] for entry in seen["scheduled"]] == ["b"]
    assert seen["status"] == [0, "1 node online."]


def test_queues_are_measured_and_purged_as_on_redis(tmp_path: Path) -> None:
    def scenario(site: Site) -> Any:
        seen = shown(
            site,
            """
            for _ in range(3):
                hold.delay("never")
            hold.apply_async(["never"], countdown=3600)
            for name in ("tasks.hold", "long" * 100):
                app.send_task(name, ["never"], queue="mail.out")
            with app.connection_for_read() as connection:
                channel = connection.default_channel
                lengths = [length("celery"), length("mail.out"), channel._size("empty")]
                lengths += [channel.queue_declare("celery")[1]]
                lengths += [connection.SimpleQueue("mail.out").qsize()]
                show([*lengths, channel.queue_purge("mail.out"), length("celery")])
            """,
        )
        seen.append(site.run("celery", "-A", "tasks", "purge", "-f")[1].strip().split("\n")[-1])

        site.start_worker()
        site.script("hold.apply_async(['never'], countdown=3600); hold.delay('gate')")
        site.wait_noted("started")
        after = "show([app.control.purge(), [len(each) for each in inspect.scheduled().values()]])"
        return [*seen, shown(site, after), site.journal()]

    purged = "Purged 4 messages from 2 known task queues."
    assert on_both(tmp_path, TASKS, scenario) == [
        4,
        2,
        0,
        4,
        2,
        2,
        4,
        purged,
        [0, [1]],
        ["started"],
    ]


def test_no_reply_stops_at_the_limit_of_a_listing(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        site.start_worker()
        wait_for_ping(site)
        counts = shown(
            site,
            """
            for number in range(1010):  # A summary has 1,000 functions, and a search 500 tasks.
                app.send_task(f"unknown.task{number}")
            for number in range(510):
                hold.apply_async(["never"], countdown=3600)
            (scheduled,) = inspect.scheduled().values()
            show([len(scheduled), length("celery"), app.control.purge(), length("celery")])
            """,
        )

    assert counts == [510, 1010, 1010, 0]


PROBES = """
import threading

prepared = []

def record(name):
    getattr(signals, name).connect(lambda **_: note(name), weak=False)

for name in ("celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready"):
    record(name)
for name in ("worker_shutting_down", "worker_shutdown"):
    record(name)

@signals.worker_init.connect
def prepare(sender, **_):
    prepared.append(sender.app.main)
    threading.Thread(target=time.sleep, args=[3600], daemon=True).start()

@signals.worker_ready.connect
def on_ready(sender, **_):
    (FOLDER / "ready").touch()
    sender.app.send_task("tasks.greet")

@signals.heartbeat_sent.connect
def on_heartbeat(**_):
    (FOLDER / "alive").touch()

@signals.worker_shutdown.connect
def on_shutdown(**_):
    (FOLDER / "ready").unlink()
    (FOLDER / "alive").unlink(missing_ok=True)

@app.task(name="tasks.greet")
def greet():
    note("greeted", *prepared)

@app.task(name="tasks.hold")
def hold():
    note("started")
    wait_for("gate")
    note("finished")
"""

STARTUP = ["celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready", "greeted tasks"]


def wait_for_heartbeat(site: Site) -> None:
    (site.path / "alive").unlink(missing_ok=True)
    eventually((site.path / "alive").exists, "there is a heartbeat")


def test_the_workers_signals_are_sent_once_and_in_celerys_order(tmp_path: Path) -> None:
    def scenario(site: Site) -> list[str]:
        worker = site.start_worker()
        site.wait_noted("greeted tasks")
        site.script("greet.delay().get(30); hold.delay()")
        site.wait_noted("started")
        wait_for_heartbeat(site)
        worker.terminate()
        site.wait_noted("worker_shutting_down")
        site.open_gate("gate")
        worker.wait(TIMEOUT)
        assert not (site.path / "ready").exists() and not (site.path / "alive").exists()
        return site.journal()

    journal = on_both(tmp_path, f"{PROBES}\napp.conf.worker_max_tasks_per_child = 1", scenario)

    stop = ["worker_shutting_down", "finished", "worker_shutdown"]
    assert journal == [*STARTUP, "greeted tasks", "started", *stop]


def test_a_worker_with_threads_sends_the_signals_and_replies(tmp_path: Path) -> None:
    with running_site(tmp_path, PROBES) as site:
        worker = site.start_worker(MICROOS_TASK__EXECUTOR="thread")
        site.wait_noted("greeted tasks")
        stats = "print(*[each['total'] for each in app.control.inspect(limit=1).stats().values()])"
        assert site.script(stats) == "{'tasks.greet': 1}"
        site.stop(worker)

        assert site.journal() == [*STARTUP, "worker_shutting_down", "worker_shutdown"]


def test_receivers_that_block_or_raise_do_no_harm(tmp_path: Path) -> None:
    source = """
    signals.celeryd_init.connect(lambda **_: 1 / 0, weak=False)
    signals.worker_init.connect(lambda **_: greet.delay(), weak=False)
    signals.heartbeat_sent.connect(lambda **_: (note("beat"), sys.exit(1)), weak=False)
    for each in (signals.worker_ready, signals.worker_shutdown):
        each.connect(lambda **_: wait_for("never"), weak=False)

    @app.task
    def greet():
        note("greeted")
    """
    with running_site(tmp_path, source) as site:
        worker = site.start_worker()
        site.wait_noted("beat", times=2)
        site.script("greet.delay().get(30)")
        site.stop(worker)

        assert (worker.returncode, site.journal("greeted")) == (0, ["greeted"] * 2)
        eventually(lambda: not site.pids(), "all processes have exited")


HEALTH = """
import django
from health_check.exceptions import ServiceUnavailable

django.setup()
from health_check.contrib.celery import Ping

try:
    print(Ping(app, limit=1).run() or "healthy")
except ServiceUnavailable as error:
    print(error.message)
"""


@pytest.mark.parametrize("host", ["microos run", "microos_worker", "gunicorn"])
def test_probes_pass_across_a_reload(tmp_path: Path, host: str) -> None:
    wsgi = "django.core.wsgi:get_wsgi_application()"
    command = {
        "microos run": "microos run tasks:app",
        "microos_worker": "python -m django microos_worker",
        "gunicorn": f"gunicorn --workers 2 --bind 127.0.0.1:{free_port()} {wsgi}",
    }[host]
    with running_site(tmp_path, PROBES) as site:
        if host != "microos run":
            use_django(site)
        server = site.start(*command.split())
        site.wait_noted("greeted tasks")
        assert site.journal() == STARTUP
        site.script("hold.delay()")
        site.wait_noted("started")

        # The new worker starts while the old one still has a task.
        with (site.path / "tasks.py").open("a") as source:
            source.write("# The next release.\n")
        server.send_signal(signal.SIGHUP)
        if host == "gunicorn":
            site.wait_noted("celeryd_after_setup", times=2)
            wait_for_heartbeat(site)
        site.open_gate("gate")
        site.wait_noted("greeted tasks", times=2)
        site.wait_noted("worker_shutdown")
        wait_for_heartbeat(site)
        assert (site.path / "ready").exists()

        site.stop(server)
        site.wait_noted("worker_shutdown", times=2)
        assert site.journal("worker_ready") == ["worker_ready"] * 2
        eventually(lambda: not (site.path / "ready").exists(), "the worker isn't ready")


def test_django_health_check_sees_workers_and_their_queues(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        use_django(site, "django-health-check")
        assert site.script(HEALTH) == "Celery workers unavailable"

        site.start("python", "-m", "django", "microos_worker", "--tasks", "celery")
        wait_for_ping(site)
        assert site.script(HEALTH) == "No worker for Celery task queue mail.out"

        site.start("python", "-m", "django", "microos_worker", "--tasks", "mail.out")
        eventually(lambda: site.script(HEALTH) == "healthy", "every queue has a worker")


def test_inspect_works_after_a_task_has_been_revoked(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        site.start_worker()
        code = """
            app.control.revoke("a")
            hold.apply_async(["never"], task_id="a")
            app.send_task("celery.accumulate", [1]).get(30)
            show([*inspect.scheduled().values(), length("celery")])
        """
        assert shown(site, code) == [[], 0]


def test_lengths_and_purges_tell_queues_with_similar_names_apart(tmp_path: Path) -> None:
    def scenario(site: Site) -> Any:
        return shown(
            site,
            """
            app.send_task("report@daily")
            with app.connection_for_read() as connection:
                channel = connection.default_channel
                size, purge = channel._size, channel.queue_purge
                seen = [size("celery"), size("daily"), purge("daily"), purge("celery")]
                for name in ("tasks.hold", "long" * 100):
                    for queue in ("a.b", "a_b", "a_b"):
                        app.send_task(name, queue=queue)
                app.send_task("report@daily")
                app.send_task("report", queue="daily")
                seen += [size(queue) for queue in ("a.b", "a_b", "celery", "daily")]
                show([*seen, purge("a.b"), purge("a.b"), purge("a_b")])
            """,
        )

    assert on_both(tmp_path, TASKS, scenario) == [1, 0, 0, 1, 2, 4, 1, 1, 2, 0, 4]


def test_a_queue_has_neither_running_tasks_nor_those_whose_eta_has_come(tmp_path: Path) -> None:
    def scenario(site: Site) -> Any:
        site.start_worker()
        site.script("hold.delay('gate')")
        site.wait_noted("started")
        purged = shown(
            site,
            """
            hold.apply_async(["gate"], task_id="due", eta="2020-01-01T00:00:00+00:00")
            for _ in range(100):  # The worker has yet to take it.
                (reserved,) = inspect.reserved().values()
                if reserved:
                    break
            size = app.connection_for_read().default_channel._size("celery")
            show([[each["id"] for each in reserved], size, app.control.purge()])
            """,
        )
        assert purged == [["due"], 0, 0]
        site.open_gate("gate")
        site.wait_noted("started", times=2)

    on_both(tmp_path, TASKS, scenario)


def test_neither_a_length_nor_a_purge_makes_a_request_for_each_task(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        code = """
            from microos._kernel.consensus.ask_member.queries import MemberQuery
            from microos.task._client.store import TaskStore

            calls = []
            def counting(method):
                return lambda *args, **kwargs: calls.append(1) or method(*args, **kwargs)
            MemberQuery.query = counting(MemberQuery.query)
            TaskStore.submit = counting(TaskStore.submit)

            for _ in range(400):
                hold.delay("never")
            calls.clear()
            show([length("celery"), app.control.purge(), length("celery"), len(calls)])
        """
        *counts, requests = shown(site, code)

    assert counts == [400, 400, 0]
    assert 0 < requests < 50


def test_messages_of_format_6_count_in_their_queues(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        code = """
            from kombu.utils import json as encoding

            dumps = encoding.dumps  # Those envelopes didn't name their queue.
            encoding.dumps = lambda fields: dumps({k: fields[k] for k in fields if k != "queue"})
            for queue in ("a.b", "a_b", "a_b", "celery"):
                hold.apply_async(["never"], queue=queue)
            hold.apply_async(["never"], exchange="celery", routing_key="mail")
            encoding.dumps = dumps
            show([length(queue) for queue in ("a.b", "a_b", "celery", "mail.out")])
        """
        assert shown(site, code) == [1, 2, 1, 1]


PRIORITIES = """
@app.task
def rank(number):
    note(number)

def send():
    for number in (3, 9, 0, 6):
        rank.apply_async([number], priority=number)
"""


def order_of_priorities(site: Site) -> list[str]:
    site.script("send()")
    site.start_worker()
    eventually(lambda: len(site.journal()) == 4, "all tasks have run")
    return site.journal()


def test_priorities_have_the_order_of_redis_by_default(tmp_path: Path) -> None:
    assert on_both(tmp_path, PRIORITIES, order_of_priorities) == ["0", "3", "6", "9"]


def test_settings_that_give_rabbitmq_priorities_select_its_order(tmp_path: Path) -> None:
    with running_site(tmp_path, "from kombu import Queue") as site:
        code = """
            import microos.blocking

            app.conf.broker_url = "memory://"
            def stored_priority(**conf):
                other = Celery("other", broker="microos://", changes=conf)
                id = other.send_task("rank", priority=5).id
                other.conf.broker_url = "memory://"
                return microos.blocking.current_node().tasks.get(id).status().priority

            def queues(**options):
                return [Queue("celery", **options)]

            print(*[
                stored_priority(),
                stored_priority(task_queue_max_priority=9),
                stored_priority(task_queues=queues(max_priority=9)),
                stored_priority(task_queues=queues(queue_arguments={"x-max-priority": 9})),
                stored_priority(task_queues=queues(queue_arguments={"x-queue-type": "quorum"})),
                stored_priority(task_default_queue_type="quorum"),
                stored_priority(
                    task_queue_max_priority=9, broker_transport_options={"priority_steps": [0, 5]}
                ),
            ])
        """
        assert site.script(code) == "-5 5 5 5 5 5 -5"


TIMED_PING = """
import microos.integrations.celery._transport

started = time.monotonic()
replies = app.control.ping(timeout=3)
show([[reply for each in replies for reply in each.values()], time.monotonic() - started])
"""


def test_a_worker_responds_to_a_ping_without_a_quorum(tmp_path: Path) -> None:
    with running_site(tmp_path, TASKS) as site:
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        site.environment["MICROOS_SEEDS"] = ",".join(addresses)
        (site.path / "idle.py").write_text("import microos\nidle = microos.Service('idle')")
        _, *others = [
            site.start(
                *("microos", "run", target),
                MICROOS_AGENT="false",
                MICROOS_BIND=address,
                MICROOS_DATA_DIR=str(site.path / address),
            )
            for target, address in zip(
                ["tasks:app", "idle:idle", "idle:idle"], addresses, strict=True
            )
        ]
        eventually(lambda: site.log.count("service.ready") == 3, "the cluster has formed")
        del site.environment["MICROOS_DATA_DIR"]
        wait_for_ping(site)
        for each in others:
            each.kill()

        # A probe finds the cluster through its seeds, or through the worker's data directory.
        directory = {"MICROOS_SEEDS": "", "MICROOS_DATA_DIR": str(site.path / addresses[0])}
        for variables in ({}, directory):
            replies, seconds = json.loads(site.script(TIMED_PING, **variables))
            assert replies == [{"ok": "pong"}]
            assert seconds < 5
        output = site.run("python", "-c", "import tasks; tasks.inspect.scheduled()")[1]
        assert "OperationalError" in output
