"""Dynamic configuration and feature flags, replicated to every node."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.security.audit import AuditRecord
    from microos._kernel.execution.watch import Watch
    from microos.config._config import Config, ConfigItem, ConfigVersion
    from microos.config._layers import ConfigLayer, ConfigSource
    from microos.config._secrets import SecretsMode
    from microos.config._value import ConfigErrorDetail, ConfigValue

__all__ = [
    "AuditRecord",
    "Config",
    "ConfigErrorDetail",
    "ConfigItem",
    "ConfigLayer",
    "ConfigSource",
    "ConfigValue",
    "ConfigVersion",
    "SecretsMode",
    "Watch",
]

export_lazily(globals())
