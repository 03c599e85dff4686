"""Who may read and write which config document.

Rules cover the application's documents. They don't apply to the built-in documents in the `microos`
namespace, which every node needs in order to operate and may therefore read. Changing one requires
the scope of the admin operation that manages it, whichever way the change is made.
"""

from microos._base.security.authorizer import Authorizer
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.security.scopes import ADMIN
from microos.config._paths import DEFAULT

_BUILT_IN = {
    ("microos", "databases"): ("db.deregister", "microos:db:write"),
    ("microos", "log-levels"): ("log.level", "microos:log:write"),
    ("microos", "route-rollbacks"): ("route", "microos:route:write"),
    ("microos", "route-secret"): ("route", "microos:route:write"),
    ("microos", "routes"): ("route", "microos:route:write"),
}
"""The admin operation that manages each built-in document, and its scope."""


def document_resource(namespace: str, name: str) -> str:
    """Return a document's resource name in the policy. `orders@billing` counts as `orders`."""
    name = name.partition("@")[0]
    return name if namespace == DEFAULT else f"{namespace}:{name}"


def require_write(access: Authorizer, namespace: str, name: str) -> None:
    """Raise `UnauthorizedError` unless the current actor may change a document."""
    resource = document_resource(namespace, name)
    if resource.startswith(RESERVED_PREFIXES):
        key = namespace, name.partition("@")[0]
        access.require_scope(*_BUILT_IN.get(key, ("config.set", ADMIN)))
    else:
        access.require("config.write", resource)
