"""Settings for calls between services."""

from microos._base.python.fields import Section
from microos.settings._types import Number, Seconds


class RpcSettings(Section, frozen=True, kw_only=True):
    """Remote procedure calls between services.

    Example:
        >>> settings = microos.Settings.lan(rpc={"timeout": 2.0})
        >>> settings.rpc.timeout
        2.0
    """

    timeout: Seconds = 5.0
    """The default call timeout in seconds, used if neither the caller nor the endpoint sets one."""

    threads: Number = 40
    """The size of the thread pool for `def` handlers. When all threads are busy, additional calls
    wait for one to become free. Each level of call nesting uses a separate pool of this size, so
    that nested calls can't deadlock. Streaming handlers also use separate pools.
    """

    idle: Seconds = 300.0
    """The idle timeout for streams, in seconds. A stream fails if pending items aren't consumed
    within this time.
    """

    remote_traceback: bool = False
    """Whether callers receive the traceback of a failed handler. This is useful during development,
    but exposes source code.
    """
