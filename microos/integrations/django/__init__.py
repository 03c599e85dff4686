"""The Django app, and the backends that keep Django's cache and sessions in the cluster.

CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
SESSION_ENGINE = "microos.integrations.django"
"""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

try:
    import django as _django  # noqa: F401
except ImportError as error:
    from microos._base.extras import missing_extra

    raise ImportError(missing_extra(__name__, "django")) from error

if TYPE_CHECKING:
    from microos.integrations.django._cache import MicroosCache
    from microos.integrations.django._middleware import ProbeMiddleware
    from microos.integrations.django._sessions import SessionStore

__all__ = ["MicroosCache", "ProbeMiddleware", "SessionStore"]

export_lazily(globals())
