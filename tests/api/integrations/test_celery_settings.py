"""Each of Celery's settings works, is irrelevant, stops the worker, or causes a warning."""

import sys
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, Task
from celery.app import defaults
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.transport import redis

from microos import Settings
from microos.errors import SettingsError
from microos.integrations.celery import _known_settings as known
from microos.integrations.celery import celery_services

Start = Callable[..., str]


def ship() -> None:
    pass


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Start]:
    """Return a function that declares an application's services, and returns the warning."""
    apps = []

    def start(
        options: Any = None, settings: Settings | None = None, namespace: str = "", **conf: Any
    ) -> str:
        app = Celery("shop", broker="microos://", set_as_current=False, fixups=[])
        apps.append(app)
        if namespace:
            app.config_from_object(SimpleNamespace(**conf), namespace=namespace)
        else:
            app.conf.update({"result_backend": "microos://"} | conf)
        app.task(name="shop.ship", shared=False, **options or {})(ship)
        for name in [name for name in app.tasks if not name.startswith(("celery.", "shop.ship"))]:
            del app.tasks[name]  # Other tests have shared these with every application.
        monkeypatch.setitem(sys.modules, "configured_shop", SimpleNamespace(app=app))

        caplog.clear()
        celery_services("configured_shop:app", settings or Settings())
        assert len(caplog.messages) <= 1
        return "".join(caplog.messages)

    yield start
    for app in apps:
        app.conf.broker_url = app.conf.broker_write_url = "memory://"  # No later test may find it.


def test_every_setting_of_the_installed_celery_is_classified_once() -> None:
    classified = [*known.WORKING, *known.IRRELEVANT, *known.IGNORED]
    names = {name for name in defaults.DEFAULTS if not name.startswith(known.OTHER_BACKENDS)}

    assert names - set(classified) == set()
    assert len(classified) == len(set(classified))


def test_every_task_attribute_is_classified() -> None:
    names = {
        name
        for name, value in vars(Task).items()
        if not (name.startswith("_") or callable(value) or hasattr(value, "__get__"))
    }

    assert names - known.TASK_ATTRIBUTES.keys() == set()


def test_a_rate_limit_causes_a_warning_if_it_can_make_a_task_expire(start: Start) -> None:
    entries = {"often": {"task": "shop.ship", "schedule": 1, "options": {"expires": 5}}}

    assert not start({"rate_limit": "1/s"})
    assert not start({"expires": 5}, beat_schedule=entries)
    assert "shop.ship" in start({"rate_limit": "1/s", "expires": 5})
    assert "shop.ship" in start({"rate_limit": "1/s"}, beat_schedule=entries)


def test_every_option_of_the_redis_transport_is_harmless_or_explained(start: Start) -> None:
    options = dict.fromkeys(redis.SentinelChannel.from_transport_options)
    del options["body_encoding"], options["deadletter_queue"]  # Every virtual transport has these.

    assert "no such option" not in start(broker_transport_options=options)


def test_a_setting_of_a_later_celery_is_reported_only_if_it_is_set(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(defaults.DEFAULTS, "worker_novelty", 3)

    assert start() == start(worker_novelty=3) == ""
    assert "worker_novelty" in start(worker_novelty=0)


@pytest.mark.parametrize(
    "conf",
    [
        {"broker_use_ssl": None, "worker_hijack_root_logger": False, "result_extended": True},
        {"result_backend_always_retry": True, "task_time_limit": 300, "worker_concurrency": "auto"},
        {"broker_transport_options": {"visibility_timeout": 1, "queue_order_strategy": "priority"}},
        {"task_default_priority": 5},
        {"task_default_priority": 5, "task_queue_max_priority": 10},
        {"task_default_priority": 5, "task_queues": [Queue("celery", max_priority=10)]},
        {"task_default_priority": 5, "broker_transport_options": {"priority_steps": [0, 5]}},
        {"task_queues": [Queue("celery", queue_arguments={"x-queue-type": "quorum"})]},
        {"result_backend": "rpc://", "task_ignore_result": True},
        {"result_backend": "cache+memory://", "result_backend_transport_options": {"own": 1}},
    ],
    ids=lambda conf: "+".join(conf),
)
def test_what_works_or_is_irrelevant_causes_no_warning(start: Start, conf: dict[str, Any]) -> None:
    assert start(**conf) == ""


@pytest.mark.parametrize(
    ("conf", "named"),
    [
        ({"worker_send_task_events": True}, "worker_send_task_events"),
        ({"namespace": "CELERY", "CELERY_TASK_SEND_SENT_EVENT": True}, "task_send_sent_event"),
        ({"broker_use_ssl": {"ssl_cert_reqs": 0}}, "broker_use_ssl"),
        ({"worker_enable_remote_control": False}, "worker_enable_remote_control"),
        ({"worker_pool": "gevent"}, "worker_pool"),
        ({"worker_max_tasks_per_child": 7}, "task.max_tasks_per_child"),
        (
            {"task_time_limit": 1, "settings": Settings().replace(task={"executor": "thread"})},
            "time limits",
        ),
        ({"broker_read_url": "memory://"}, "broker_read_url"),
        ({"broker_transport_options": {"global_keyprefix": "shop"}}, "global_keyprefix"),
        ({"broker_transport_options": {"novelty": 1}}, "novelty"),
        ({"result_backend_transport_options": {"novelty": 1}}, "novelty"),
        ({"result_chord_expires": 60}, "result_chord_expires"),
        ({"task_queues": [Queue("celery", expires=60)]}, "x-expires"),
        ({"task_queues": [Queue("celery"), Broadcast("all")]}, "fanout"),
        ({"task_queues": [Queue("celery", Exchange("post", "headers"))]}, "headers"),
    ],
)
def test_what_has_no_effect_causes_a_warning(start: Start, conf: Any, named: str) -> None:
    assert named in start(**conf)


@pytest.mark.parametrize(
    ("conf", "named"),
    [
        ({"result_backend": "rpc://"}, "rpc://"),
        ({"result_backend": "rpc"}, "rpc://"),
        ({"result_backend": "microos://10.0.0.1"}, "result_backend"),
        ({"result_backend": "no.such:Backend"}, "result_backend"),
        ({"broker_transport": "memory"}, "broker_transport"),
        ({"task_queues": [Queue("celery", message_ttl=5)]}, "x-message-ttl"),
        ({"task_routes": {"shop.*": {"queue": Queue("few", max_length=1)}}}, "x-max-length"),
        ({"options": {"Strategy": "builtins:print"}}, "Strategy of shop.ship"),
    ],
)
def test_what_would_change_an_outcome_stops_the_worker(start: Start, conf: Any, named: str) -> None:
    with pytest.raises(SettingsError, match=named):
        start(**conf)


def test_one_message_lists_all_obstacles(start: Start) -> None:
    conf = {"broker_url": "memory://", "result_backend": "rpc://", "task_protocol": 1}

    with pytest.raises(SettingsError) as caught:
        start(**conf, worker_send_task_events=True)

    assert len(caught.value.errors) == 4
    for name, error in zip([*conf, "worker_send_task_events"], caught.value.errors, strict=True):
        assert name in error
