"""The backends load pickles that name a class of microos by a module that it has since left."""

import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import pytest
from celery import Celery
from kombu import serialization
from kombu.exceptions import ContentDisallowed, DecodeError

from microos import Settings, blocking
from microos.auth import Identity
from microos.integrations.cachelib import BucketCache
from microos.integrations.django import MicroosCache
from microos.task import RetryLater, TaskStatus
from tests.support.django_project import configure_django

CLASSES = [Identity, RetryLater, TaskStatus]
PICKLE = "application/x-python-serialize"


@contextmanager
def defined_in(module: str) -> Iterator[None]:
    """Have the classes pickled as a release would that defines them in another module."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, module, sys.modules.get(module) or ModuleType(module))
        for each in CLASSES:
            patch.setattr(sys.modules[module], each.__name__, each, raising=False)
            patch.setattr(each, "__module__", module)
        yield


@pytest.fixture(autouse=True)
def decoders(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    own = serialization.registry._decoders | {PICKLE: serialization.unpickle}
    monkeypatch.setattr(serialization.registry, "_decoders", own)
    return own


def result_backend(*accepted: str) -> Any:
    app = Celery(backend="microos://", set_as_current=False)
    app.conf.update(result_serializer="pickle", accept_content=accepted)
    return app.backend


@pytest.mark.slow
@pytest.mark.parametrize("module", ["microos.task._gone", "microos.errors"])
def test_a_stored_value_outlives_the_move_of_its_class(module: str) -> None:
    configure_django()
    caches = [MicroosCache("django", {}), BucketCache(secret_key="-")]
    backend = result_backend("pickle")

    with blocking.open(settings=Settings.local(kv={"timeout": 30.0, "drop_grace": 60.0})):
        with defined_in(module):
            for cache in caches:
                cache.set("key", CLASSES)
            backend.store_result("id", CLASSES, "SUCCESS")

        assert [cache.get("key") for cache in caches] == [CLASSES, CLASSES]
        assert backend.get_result("id") == CLASSES


def test_a_request_to_retry_can_be_pickled() -> None:
    copy = pickle.loads(pickle.dumps(RetryLater(5, "busy")))

    assert (type(copy), copy.delay, str(copy)) == (RetryLater, 5, "busy")


def test_a_class_of_the_application_is_never_taken_for_ours() -> None:
    with defined_in("gone"):
        data = pickle.dumps(["microos.task", TaskStatus])

    with pytest.raises(DecodeError, match="gone"):
        result_backend("pickle").decode(data)


def test_celery_loads_no_pickle_that_the_application_forbids(decoders: dict[str, Any]) -> None:
    data = pickle.dumps(CLASSES)
    with pytest.raises(ContentDisallowed):
        result_backend("json").decode(data)

    decoders[PICKLE] = lambda _: "restricted"
    assert result_backend("pickle").decode(data) == "restricted"
