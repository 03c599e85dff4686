"""Settings for a node's own config sources."""

from typing import Annotated

from msgspec import Meta

from microos._base.python.fields import SECRET, PresetOnly, Section
from microos.settings._types import Location, Seconds, Url

_Assignment = Annotated[str, Meta(pattern=r"^[^.=]+(\.[^.=]+)*=")]
_Assignments = Annotated[tuple[_Assignment, ...] | None, SECRET]
_Namespace = Annotated[
    str,
    Meta(
        pattern=r"^(?!microos$)[A-Za-z0-9_-]{1,128}\Z",
        description="of 1 to 128 letters, digits, hyphens and underscores, other than microos",
    ),
]


class ConfigSettings(Section, frozen=True, kw_only=True):
    """Node-local configuration sources, which are merged with the cluster's config documents.

    Example:
        >>> settings = microos.Settings.lan(config={"files": ["defaults.toml"]})
        >>> settings.config.files
        ('defaults.toml',)
    """

    namespace: _Namespace = "default"
    """The config namespace of this process's environment, such as `staging`. Its values overlay
    those of the default namespace field by field, and the process's config writes go to it.
    """

    files: tuple[Location, ...] = ()
    """TOML, JSON or YAML files that contain config documents. The files are reloaded when they
    change. Later files override earlier ones, and documents stored in the cluster override all
    files. YAML requires the `yaml` extra.
    """

    url: Url = ""
    """The URL of a remote JSON or TOML config file. The remote file has the same structure as the
    local `files` and takes precedence over them. It is polled every 30 seconds.
    """

    url_interval: PresetOnly[Seconds] = 30.0
    """Seconds between polls of `url`."""

    values: _Assignments = None
    """Local overrides for cluster config values, such as `orders.limits.per_minute=100`. Each
    value is parsed as the type passed to `config.value`; if no type is given, the value is parsed
    as JSON, falling back to a plain string. Overrides are usually set with environment variables
    such as MICROOS_CONFIG__ORDERS__LIMITS__PER_MINUTE, which add to those in the settings file. The
    values are redacted when settings are printed, but are visible in the output of
    `microos config get`.
    """
