"""The Django app, which runs a node in each process, and Django's backends on top of that node.

INSTALLED_APPS = [..., "microos.integrations.django"]
MICROOS = {"DATA_DIR": "/var/lib/mysite"}

CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
SESSION_ENGINE = "microos.integrations.django"
TASKS = {"default": {"BACKEND": "microos.integrations.django.MicroosTaskBackend"}}
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

try:
    import django as _django  # noqa: F401
except ImportError as error:
    from microos._base.python.extras import missing_extra

    raise ImportError(missing_extra(__name__, "django")) from error

if TYPE_CHECKING:
    from microos.integrations.django._cache import MicroosCache
    from microos.integrations.django._cache_lock import CacheLock
    from microos.integrations.django._node import node
    from microos.integrations.django._on_commit import enqueue_on_commit, publish_on_commit
    from microos.integrations.django._sessions import SessionStore
    from microos.integrations.django._task_backend import MicroosTaskBackend

__all__ = [
    "CacheLock",
    "MicroosCache",
    "MicroosTaskBackend",
    "SessionStore",
    "enqueue_on_commit",
    "node",
    "publish_on_commit",
]

export_lazily(globals())
