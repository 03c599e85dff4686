"""`Settings`, which holds a node's identity and addresses, and a section for each feature.

Threads: any. Settings are immutable.
"""

import ipaddress
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta
from msgspec.structs import asdict, force_setattr, replace

from microos._base import limits
from microos._base.failures.excerpts import quoted, shortened
from microos._base.python.fields import (
    LOCATION,
    SECRET,
    FieldValidationError,
    Section,
    SourcedValue,
    convert_field,
    field_types,
    flatten,
    get_field,
    is_preset_only,
    is_section,
    replace_fields,
    setting_types,
    split_by_section,
    to_commented_toml,
    unknown_field_error,
)
from microos._base.types import (
    DEFAULT_CLUSTER,
    PortRange,
    is_loopback_host,
    is_remote_ip,
    parse_address,
    parse_port_range,
)
from microos.errors import SettingsError
from microos.settings._auth import AuthSettings, OidcSettings, validate_auth, validate_oidc
from microos.settings._config import ConfigSettings
from microos.settings._discovery import DiscoverySettings, validate_discovery
from microos.settings._event import EventSettings, validate_event
from microos.settings._gossip import GossipSettings, validate_gossip
from microos.settings._http import HttpSettings, validate_http
from microos.settings._kv import KvSettings, validate_kv
from microos.settings._monitor import MonitorSettings
from microos.settings._presets import PRESETS
from microos.settings._raft import RaftSettings, validate_raft
from microos.settings._ring import RingSettings, validate_ring
from microos.settings._rpc import RpcSettings
from microos.settings._shutdown import ShutdownSettings
from microos.settings._sources import (
    VARIABLE_PREFIX,
    combine_sources,
    read_environment,
    read_file,
    variable_errors,
    variable_name,
)
from microos.settings._sync import SyncSettings, validate_sync
from microos.settings._task import TaskSettings
from microos.settings._trace import TraceSettings
from microos.settings._types import Location

_SEEDS_MAX = 64


class Settings(Section, frozen=True, kw_only=True, dict=True):
    """The immutable settings of one node.

    Use `load` to read settings from a file and the environment, or start from one of the presets
    `local`, `lan` and `wan`. Every field is an optional keyword argument, and a section can be
    given as a mapping.

    Raises:
        SettingsError: If any values are invalid. The error lists all of them.

    Example:
        >>> settings = microos.Settings.local(name="orders-1", ring={"participate": False})
        >>> settings.name, settings.ring.participate
        ('orders-1', False)
    """

    name: str = ""
    """The node's human-readable name, which must be unique among live members. Defaults to the
    first service, the host name and the start of the node ID, as in `orders-web1-3f2a9c1e`. Without
    a service, a web application starts with the name of its module or directory, and any other
    process with `node` or `client`. Clients and web workers append the last two parts to a
    configured name, because all of an application's workers share the same settings.
    """

    bind: Location = ":0"
    """The IP address and port to listen on, for both TCP and UDP. Port 0 picks any free port. With
    a range such as `10.0.0.5:7950-7959`, each process takes the first free port, so that several
    workers can share the setting. Without an IP address, as in `:7946`, the node listens on the
    local address that routes to its seeds, or on 127.0.0.1 if it has no seeds or no secret.
    """

    advertise: Location = ""
    """The IP address and port to advertise to other nodes. Set this if the node is reachable at a
    different address than `bind`, for example behind NAT. A node that is bound to 0.0.0.0 or `[::]`
    defaults to the local address that routes to its seeds. If the port is 0 or omitted, the bound
    port is used. If `bind` has a port range, a range of the same length maps each port to the one
    at the same offset.
    """

    seeds: tuple[Location, ...] = ()
    """The HOST:PORT addresses of the seed nodes, which are contacted to join the cluster. Use the
    same list on every node. Without seeds, `node` or `data_dir` names the cluster.
    """

    node: Location = ""
    """A running node whose cluster to join, as HOST:PORT or as the path of its data directory, or a
    comma-separated list of them. A process that has no seeds joins it as a client, and fails if it
    isn't running. The `microos` command connects to it.
    """

    bootstrap: Literal["seeds", "solo", "join"] = "seeds"
    """How a new cluster is bootstrapped if none exists: once every seed has answered that it is
    empty (`seeds`), or by this node alone (`solo`). With `join`, this node never bootstraps a
    cluster.
    """

    bootstrap_expect: Annotated[int, Meta(ge=0, le=_SEEDS_MAX)] = 0
    """The number of nodes that start a new cluster together. Set it, to the same value on all of
    them, if a seed is a name that reaches several nodes, such as a Kubernetes headless service.
    With 0, each seed must stand for one node. It has no effect once the cluster exists.
    """

    cluster: str = DEFAULT_CLUSTER
    """The cluster's label. Nodes with different labels ignore each other. A cluster keeps its label
    for life, because encryption keys and the names in external engines are derived from it.
    """

    secret: Annotated[str | None, SECRET] = None
    """The cluster secret, which encrypts and authenticates all traffic. Generate a secret with
    `microos keygen` and pass it in the MICROOS_SECRET environment variable. The secret is required
    unless `bind` is a loopback address, and is never printed. Without it, a node admits only
    processes of the user who started it. To rotate secrets, specify a comma-separated list: the
    first is used for encryption, and all of them are accepted for decryption.
    """

    client: bool = False
    """Whether this node runs in client mode. A client stores no keys, never votes and doesn't
    replicate the Raft log, and it is removed from the member list as soon as it stops. Use client
    mode for scripts, and for services that leave storage and voting to dedicated nodes. Clients
    ignore `bootstrap`. A client without seeds joins the node that is running in `data_dir`.
    """

    data_dir: Annotated[Path | None, LOCATION] = None
    """The directory for the node's identity, Raft log and snapshots. If unset, this state is kept
    in memory and the node joins as a new member after each restart. An application's workers can
    share the directory; they are clients of its one member, usually the agent, which uses the
    configured `name` and the first `bind` port.
    """

    agent: bool = False
    """Whether to leave the vote and the data to an agent process even outside a web server, where
    the first process to open `data_dir` would otherwise keep them. Set this for workers that
    systemd or supervisord restarts.
    """

    leave_on_stop: bool = False
    """Whether this node is decommissioned whenever it stops, as if by `microos leave`. Use it for
    ephemeral machines. A node without a `data_dir` always behaves this way.
    """

    gossip: GossipSettings = GossipSettings()
    """Membership and failure detection."""
    raft: RaftSettings = RaftSettings()
    """Consensus."""
    config: ConfigSettings = ConfigSettings()
    """Local configuration sources."""
    discovery: DiscoverySettings = DiscoverySettings()
    """Registered HTTP services."""
    sync: SyncSettings = SyncSettings()
    """Distributed locks and sessions."""
    event: EventSettings = EventSettings()
    """Durable events."""
    task: TaskSettings = TaskSettings()
    """Background tasks."""
    auth: AuthSettings = AuthSettings()
    """Authentication."""
    oidc: OidcSettings = OidcSettings()
    """An external identity provider."""
    http: HttpSettings = HttpSettings()
    """The HTTP application."""
    rpc: RpcSettings = RpcSettings()
    """Remote procedure calls."""
    shutdown: ShutdownSettings = ShutdownSettings()
    """Graceful shutdown."""
    ring: RingSettings = RingSettings()
    """Key placement."""
    kv: KvSettings = KvSettings()
    """The key-value store."""
    monitor: MonitorSettings = MonitorSettings()
    """The thresholds for health findings."""
    trace: TraceSettings = TraceSettings()
    """Distributed tracing."""

    def __post_init__(self) -> None:
        given = flatten(asdict(self), "")
        plain, sections = split_by_section(_convert_all(given))
        for name, value in plain.items():
            force_setattr(self, name, value)
        for name, kind in _SECTIONS.items():
            force_setattr(self, name, kind(**sections.get(name, {})))
        _record_arguments(self, given)

    @classmethod
    def local(cls, **changes: Any) -> Settings:
        """Return the preset for nodes on a single machine, which has short timeouts.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_preset_sections("local")).replace(**changes)

    @classmethod
    def lan(cls, **changes: Any) -> Settings:
        """Return the preset for nodes on a local network, which is every field's default.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_preset_sections("lan")).replace(**changes)

    @classmethod
    def wan(cls, **changes: Any) -> Settings:
        """Return the preset for geographically distant nodes, which has long timeouts.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_preset_sections("wan")).replace(**changes)

    @classmethod
    def load(
        cls,
        path: Path | str | None = None,
        environment: Mapping[str, str] | None = None,
        *,
        defaults: Mapping[str, Any] | None = None,
        **arguments: Any,
    ) -> Settings:
        """Return validated settings from a preset, a file, the environment and the arguments.

        The sources are applied in that order, and later sources override earlier ones.

        Args:
            path: A TOML file. Defaults to `microos.toml` in the working directory, if it exists.
            environment: Variables such as `MICROOS_BIND` or `MICROOS_RAFT__ELECTION_TIMEOUT_MAX`,
                with lists separated by commas. Defaults to `os.environ`.
            defaults: Your application's own defaults, which override only the preset.
            arguments: Field values. A section can be a mapping or a settings object. `preset` is
                `local`, `lan` or `wan`; it defaults to `local` for a node on the loopback
                interface and to `lan` otherwise.

        Raises:
            SettingsError: If any settings are invalid. The error lists the problems found in all
                sources.

        Example:
            >>> settings = microos.Settings.load(environment={"MICROOS_RPC__TIMEOUT": "2"})
            >>> settings.rpc.timeout
            2.0
        """
        variables = os.environ if environment is None else environment

        # Each step adds to `errors` and carries on, so that all problems are reported together.
        errors = variable_errors(variables)
        values = combine_sources(
            flatten(defaults or {}, "default"),
            read_file(path, errors),
            read_environment(variables, _SETTING_TYPES),
            flatten(arguments, "argument"),
        )
        # `seeds` and `node` both say which cluster to connect to. Seeds that are passed as an
        # argument must therefore override a `node` from any of the other sources.
        if arguments.get("seeds") and "node" not in arguments:
            values.pop("node", None)

        settings = _apply_to_preset(values, errors)
        errors += settings._validation_errors()
        if errors:
            raise _settings_error(errors)
        _record_arguments(settings, flatten(arguments, ""))
        return settings

    def replace(self, **changes: Any) -> Settings:
        """Return a copy of these settings with some fields changed.

        Args:
            changes: The new field values. If you pass a mapping for a section, the fields that it
                omits are left unchanged.

        Raises:
            SettingsError: If any values are invalid. The error lists all of them.
        """
        given = flatten(changes, "")
        settings: Settings = replace_fields(self, _convert_all(given))
        _record_arguments(settings, given, original=self)
        return settings

    def validate(self) -> None:
        """Check the addresses, the secrets and the constraints between fields.

        Raises:
            SettingsError: If any checks fail. The error lists all of the failures.
        """
        errors = self._validation_errors()
        if errors:
            raise _settings_error(errors)

    def _validation_errors(self) -> list[str]:
        return [
            *_validate_node(self),
            *validate_event(self.event),
            *validate_auth(self.auth),
            *validate_oidc(self.oidc, self.auth.issuer),
            *validate_http(self.http),
            *validate_gossip(self.gossip),
            *validate_raft(self.raft),
            *validate_sync(self.sync, self.raft.election_timeout_max),
            *validate_discovery(self.discovery),
            *validate_ring(self.ring),
            *validate_kv(self.kv),
        ]

    def explain(self) -> str:
        """Return these settings as TOML, with each field's documentation in a comment.

        Secrets are omitted. Otherwise, loading the returned TOML reproduces these settings exactly.
        """
        return f'{_TOML_HEADER}\npreset = "{_preset_of(self)}"\n{to_commented_toml(self)}'


# What follows from the settings. These aren't methods, because they aren't part of the public API.


def was_argument(settings: Settings, name: str, value: object) -> bool:
    """Return whether code has passed this value, or this item of a list, for a section's field.

    Tests ignore a value that the environment has too, unless it was (`_hosting/isolation.py`).
    """
    return (name, value) in vars(settings).get("_arguments", ())


def _record_arguments(
    settings: Settings, given: Mapping[str, SourcedValue], original: Settings | None = None
) -> None:
    # This is no field, because it must not affect how settings compare or are encoded.
    earlier = [] if original is None else vars(original).get("_arguments", [])
    arguments = list(earlier)
    for name, item in given.items():
        # A section object, or a list that is being extended, carries along what was loaded.
        if item.is_from_section or "." not in name:
            continue
        value = get_field(settings, name)
        if isinstance(value, tuple):
            carried = (original and get_field(original, name)) or ()  # A list may be unset.
            pairs = [(name, each) for each in value if each not in carried]
        else:
            pairs = [(name, value)]
        arguments += [pair for pair in pairs if pair not in arguments]
    vars(settings)["_arguments"] = arguments


def client_settings(settings: Settings) -> Settings:
    """Adapt the settings to client mode."""
    return settings.replace(
        client=True, bootstrap="join", data_dir=None, ring={"participate": False}
    )


def port_ranges(settings: Settings) -> tuple[PortRange, PortRange]:
    """Return `bind` and `advertise`. If only one of them has ports, both use these ports."""
    bind = parse_port_range(settings.bind)
    advertise = parse_port_range(settings.advertise)
    return _or_ports_of(bind, advertise), _or_ports_of(advertise, bind)


def peer_hosts(settings: Settings) -> list[str]:
    """Return the hosts of the seeds, skipping malformed addresses."""
    hosts = []
    for seed in settings.seeds:
        with suppress(ValueError):
            hosts.append(parse_address(seed).host)
    return hosts


def join_errors(settings: Settings, seed: str) -> list[str]:
    """Return what the settings lack for joining a seed on another machine."""
    return list(_validate_exposure(settings, f"joining the non-loopback seed {seed}", "seeds"))


def is_networked(settings: Settings) -> bool:
    """Return whether the node expects to listen on another interface than loopback."""
    try:
        bind, advertise = port_ranges(settings)
    except ValueError:
        return False
    if bind.host:
        return not is_loopback_host(bind.host)
    if advertise.host and is_loopback_host(advertise.host):
        return False
    # A node without an address of its own stays on loopback unless it may safely be exposed.
    if any(_validate_exposure(settings, "")):
        return False
    has_remote_peers = not all(map(is_loopback_host, peer_hosts(settings)))
    return bool(advertise.host) or has_remote_peers


def with_lan_preset(settings: Settings) -> Settings:
    """Replace the `local` preset with `lan` in each section that hasn't been customized."""
    lan = Settings.lan()
    changes = {}
    for section, local_values in PRESETS["local"].items():
        current_values = asdict(getattr(settings, section))
        is_unchanged = local_values.items() <= current_values.items()
        if is_unchanged:
            for field in local_values:
                name = f"{section}.{field}"
                changes[name] = get_field(lan, name)
    changed: Settings = replace_fields(settings, changes)
    return changed


def without_first_port(settings: Settings) -> Settings:
    """Return the settings with the rest of their ports, or with any port if none is left."""
    bind, advertise = port_ranges(settings)
    return settings.replace(
        bind=str(_without_first(bind)),
        advertise=str(_without_first(advertise)) if settings.advertise else "",
    )


def _without_first(ports: PortRange) -> PortRange:
    if ports.first < ports.last:
        return PortRange(ports.host, ports.first + 1, ports.last)
    return PortRange(ports.host)


def tune(settings: Settings, **sections: Mapping[str, Any]) -> Settings:
    """Return a copy with some fields changed, which unlike in `replace` may be preset-only.

    This is for microos's own tools and tests, as in `tune(settings, raft={"inflight_max": 1})`.
    """
    changed = {
        name: replace(getattr(settings, name), **fields) for name, fields in sections.items()
    }
    return settings.replace(**changed)


def _preset_sections(preset: str) -> dict[str, Any]:
    """Return the sections that a preset changes, as objects so that any field is accepted."""
    return {name: _SECTIONS[name](**fields) for name, fields in PRESETS[preset].items()}


def _preset_of(settings: Settings) -> str:
    """Return the preset that has the most preset-only values in common with `settings`."""
    names = [name for name, kind in _FIELD_TYPES.items() if is_preset_only(kind)]

    def values_in_common(preset: str) -> int:
        other = Settings(**_preset_sections(preset))
        return sum(get_field(settings, name) == get_field(other, name) for name in names)

    return max(PRESETS, key=values_in_common)


def _or_ports_of(own: PortRange, other: PortRange) -> PortRange:
    return own if own.first else PortRange(own.host, other.first, other.last)


_FIELD_TYPES = field_types(Settings)
"""The type of every field, keyed by its dotted name."""

_SETTING_TYPES = setting_types(Settings)
"""The fields that can be set by name. The others are preset-only."""

_SECTIONS: dict[str, Any] = {
    name: kind for name, kind in Settings.__annotations__.items() if is_section(kind)
}

_TOML_HEADER = """\
# Settings of one microos node. Every line is optional; `preset` (local, lan or wan) sets the
# defaults. The environment variables MICROOS_<FIELD> and MICROOS_<SECTION>__<FIELD> override
# this file. Arguments override both.
"""


def _apply_to_preset(given: Mapping[str, SourcedValue], errors: list[str]) -> Settings:
    """Apply the valid values to the preset, and append an error for each invalid one."""
    fields = {name: item for name, item in given.items() if name != "preset"}
    changes = _convert_valid(fields, errors)
    preset = given.get("preset")
    if preset is None:
        # The default preset depends on where the node listens, which follows from the values.
        local = _preset_with("local", changes)
        return _preset_with("lan", changes) if is_networked(local) else local
    if isinstance(preset.value, str) and preset.value in PRESETS:
        return _preset_with(preset.value, changes)
    choices = ", ".join(PRESETS)
    errors.append(f"preset{preset.where}: expected one of {choices}, got {quoted(preset.value)}")
    # Carry on with some preset, so that all other errors are reported along with this one.
    return _preset_with("lan", changes)


def _preset_with(preset: str, changes: dict[str, Any]) -> Settings:
    settings: Settings = replace_fields(Settings(**_preset_sections(preset)), changes)
    return settings


def _convert_valid(given: Mapping[str, SourcedValue], errors: list[str]) -> dict[str, Any]:
    """Convert the valid values, and append an error for each invalid one."""
    values: dict[str, Any] = {}
    for name, item in given.items():
        # A section object holds all of its fields, so a copy must accept the preset-only ones too.
        is_settable = name in _SETTING_TYPES or (item.is_from_section and name in _FIELD_TYPES)
        is_empty_section = name in _SECTIONS and item.value == {}
        if is_settable:
            try:
                values[name] = convert_field(name, _FIELD_TYPES[name], item)
            except FieldValidationError as error:
                errors.append(str(error))
        elif not is_empty_section:
            errors.append(_explain_unknown_name(name, item))
    return values


def _explain_unknown_name(name: str, item: SourcedValue) -> str:
    """Return the most helpful error message for a name that isn't that of a setting."""
    if name in _SECTIONS:
        return f"{name}{item.where}: expected a section [{name}], got a single value"
    if name in ("host", "port"):
        return f"{name}{item.where}: no such setting; set `bind` to HOST:PORT or :PORT"
    if name in _FIELD_TYPES:
        return f"{name}{item.where}: only the preset chooses this value; remove it"
    candidates = [other for other in (*_SETTING_TYPES, "preset") if other != name]
    # If the typo is in an environment variable, suggest another variable.
    spell = variable_name if item.source.startswith(VARIABLE_PREFIX) else str
    return str(unknown_field_error(name, item, candidates, spell))


def _convert_all(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """Convert all values, raising a `SettingsError` that lists any invalid ones."""
    errors: list[str] = []
    values = _convert_valid(given, errors)
    if errors:
        raise _settings_error(errors)
    return values


def _settings_error(errors: list[str]) -> SettingsError:
    from microos._base.python.quoting import without_passwords  # Keeps `import microos` small.

    return SettingsError([shortened(without_passwords(error)) for error in errors])


# Validation.


def _validate_node(settings: Settings) -> Iterator[str]:
    """Yield the errors in the node's identity, its addresses and the way it joins a cluster."""
    yield from _validate_name("name", settings.name, limits.NAME_LENGTH)
    yield from _validate_name("cluster", settings.cluster, limits.LABEL_LENGTH, size_min=1)
    yield from _validate_name("ring.zone", settings.ring.zone, limits.NAME_LENGTH)
    yield from _validate_bind(settings)
    for position, seed in enumerate(settings.seeds, 1):
        # The error doesn't show the address, so it has to say which one is meant.
        name = f"seeds (address {position})" if len(settings.seeds) > 1 else "seeds"
        yield from _validate_seed(name, seed)
    if settings.secret is not None:
        yield from _validate_secret(settings.secret)
    yield from _validate_seed_list(settings.seeds)
    yield from _validate_bootstrap(settings)


def _validate_name(field: str, text: str, size_max: int, *, size_min: int = 0) -> Iterator[str]:
    # A lone surrogate must not raise here. It is reported below, because it isn't printable.
    size = len(text.encode("utf-8", "surrogatepass"))
    is_valid = size_min <= size <= size_max and text.isprintable() and text == text.strip()
    if not is_valid:
        yield (
            f"{field}: expected {size_min}..{size_max} bytes of printable characters without "
            f"leading or trailing spaces, got {quoted(text)}"
        )


def _validate_seed(name: str, seed: str) -> Iterator[str]:
    try:
        if parse_address(seed).port == 0:
            yield f"{name}: expected an address with a nonzero port, got {quoted(seed)}"
    except ValueError as error:
        yield f"{name}: {error}"


def _validate_seed_list(seeds: tuple[str, ...]) -> Iterator[str]:
    for seed, count in Counter(seeds).items():
        if count > 1:
            yield f"seeds: duplicate address {seed!r} (listed {count} times)"
    if len(seeds) > _SEEDS_MAX:
        yield f"seeds: expected at most {_SEEDS_MAX} addresses, but found {len(seeds)}"


def _validate_bootstrap(settings: Settings) -> Iterator[str]:
    """Yield an error for each setting that contradicts how the node finds or starts a cluster."""
    if settings.bootstrap == "join" and not settings.seeds:
        yield "bootstrap: `join` requires at least one seed address; set seeds"

    # A node that bootstraps alone can't wait for others. Clients never bootstrap, so the setting
    # does them no harm.
    is_alone = settings.bootstrap == "solo" or not settings.seeds
    if settings.bootstrap_expect > 1 and is_alone and not settings.client:
        yield (
            "bootstrap_expect: this node would bootstrap a cluster alone; set seeds and "
            "bootstrap=seeds, or remove bootstrap_expect"
        )

    # An observer keeps no Raft log on disk, and has to be told which cluster to follow.
    can_observe = bool(settings.seeds) and not settings.data_dir
    if settings.raft.observer and not can_observe:
        yield (
            "raft.observer: an observer requires at least one seed address; set seeds and remove "
            "data_dir"
        )


def _parse_bind(text: str) -> PortRange:
    """Parse the `bind` setting, raising `ValueError` if it has no port or has a hostname."""
    bind = parse_port_range(text)
    # If the host is all of the text, apart from the brackets of an IPv6 address, there is no port.
    is_port_missing = bind.host == text.strip("[]")
    if is_port_missing:
        raise ValueError(
            f"expected HOST:PORT, "
            f"got {quoted(text)}; use the form :7946, :7950-7959 or 10.0.0.5:7946"
        )
    if not bind.host:
        return bind  # As in `:7946`, where the node chooses the address itself.

    try:
        ipaddress.ip_address(bind.host)
    except ValueError:
        raise _hostname_error(bind) from None
    return bind


def _hostname_error(bind: PortRange) -> ValueError:
    loopback = f"127.0.0.1:{bind.first}"
    if bind.host == "localhost":
        advice = f"use {loopback}"
    else:
        advice = f"use this machine's address, or {loopback} for local connections only"
    return ValueError(f"expected an IP address, got the hostname {quoted(bind.host)}; {advice}")


def _validate_bind(settings: Settings) -> Iterator[str]:
    """Yield an error if other nodes couldn't reach this one, or if it would be exposed unsafely."""
    try:
        bind = _parse_bind(settings.bind)
    except ValueError as error:
        yield f"bind: {error}"
        return
    yield from _validate_reachability(settings, bind)

    # A node that other machines can reach needs a secret.
    if not bind.host:
        # The node will listen on the address that routes to its seeds, so a remote seed exposes it.
        remote_seeds = [seed for seed in peer_hosts(settings) if is_remote_ip(seed)]
        if remote_seeds:
            yield from join_errors(settings, remote_seeds[0])
    elif is_remote_ip(bind.host):
        action = f"listening on the non-loopback address {bind.host}"
        yield from _validate_exposure(settings, action)


def _validate_reachability(settings: Settings, bind: PortRange) -> Iterator[str]:
    """Yield an error unless the node has an address that other nodes can connect to."""
    if settings.advertise:
        yield from _validate_advertise(settings.advertise, bind)
        return

    # A wildcard isn't such an address, but a node that joins a cluster can use the interface that
    # leads to that cluster.
    is_wildcard = bool(bind.host) and ipaddress.ip_address(bind.host).is_unspecified
    joins_cluster = bool(settings.seeds or settings.client)
    if is_wildcard and not joins_cluster:
        yield (
            f"bind: other nodes cannot connect to {bind.host}, and there are no seeds to choose an "
            f"interface by; set advertise to a routable address of this machine, such as "
            f"10.0.0.5:{bind.first}"
        )


def _validate_exposure(settings: Settings, action: str, name: str = "bind") -> Iterator[str]:
    # Other machines could intercept or forge unencrypted traffic. The secret also keeps unrelated
    # nodes apart, so a cluster that outgrows its first machine can keep the default label.
    if settings.secret is None:
        alternative = ", or bind to 127.0.0.1" if name == "bind" else ""
        yield (
            f"{name}: {action} requires a cluster secret; generate one with `microos keygen` and "
            f"set MICROOS_SECRET on every node{alternative}"
        )


def _validate_advertise(text: str, bind: PortRange) -> Iterator[str]:
    try:
        advertise = parse_port_range(text)
        is_usable = not ipaddress.ip_address(advertise.host).is_unspecified
    except ValueError:
        is_usable = False
    if not is_usable:
        yield (
            f"advertise: expected an IP address reachable from other nodes, "
            f"got {quoted(text)}; use the "
            "form 10.0.0.5, 10.0.0.5:7946 or 10.0.0.5:7950-7959"
        )
    elif advertise.first and bind.first and len(advertise.ports) != len(bind.ports):
        yield (
            f"advertise: expected as many ports as in bind ({len(bind.ports)}), "
            f"got {quoted(text)}; "
            "use a range of the same length, or omit the port to advertise the one that is bound"
        )


def _validate_secret(secret: str) -> Iterator[str]:
    # Every command imports the settings, so they load only what is configured.
    from microos._base.security.keyring import parse_keys

    try:
        parse_keys(secret)
    except ValueError as error:
        yield f"secret: {error}"
