"""A node's settings, which are immutable and validated before any socket is opened.

    preset  <  microos.toml  <  MICROOS_* environment  <  arguments          later wins

Each field's annotation defines the setting's type and range, and the field's docstring provides the
description. These annotations and docstrings drive loading and validation, and are used to generate
docs/reference/settings.md and the commented TOML that `explain` returns.

Creating a `Settings` object converts and validates each field in isolation. Cross-field constraints
aren't checked until `load` or `microos.open` calls `validate`, so you can build up settings in
several steps.
"""

from microos._base.python.exports import dir_of_exports
from microos.settings._auth import AuthSettings, OidcSettings
from microos.settings._config import ConfigSettings
from microos.settings._discovery import DiscoverySettings
from microos.settings._event import EventSettings
from microos.settings._gossip import GossipSettings
from microos.settings._http import HttpSettings
from microos.settings._kv import KvSettings
from microos.settings._monitor import MonitorSettings
from microos.settings._raft import RaftSettings
from microos.settings._ring import RingSettings
from microos.settings._rpc import RpcSettings
from microos.settings._settings import Settings
from microos.settings._shutdown import ShutdownSettings
from microos.settings._sync import SyncSettings
from microos.settings._task import TaskSettings
from microos.settings._trace import TraceSettings

__all__ = [
    "AuthSettings",
    "ConfigSettings",
    "DiscoverySettings",
    "EventSettings",
    "GossipSettings",
    "HttpSettings",
    "KvSettings",
    "MonitorSettings",
    "OidcSettings",
    "RaftSettings",
    "RingSettings",
    "RpcSettings",
    "Settings",
    "ShutdownSettings",
    "SyncSettings",
    "TaskSettings",
    "TraceSettings",
]
__dir__ = dir_of_exports(globals())
del dir_of_exports
