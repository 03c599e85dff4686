"""Settings: the order of the four sources, complete error reports, and `explain`."""

import re
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import microos.settings
from microos._base.limits import KEY_SIZE
from microos._base.python.fields import describe_type
from microos._base.security.keyring import format_key
from microos.errors import SettingsError
from microos.settings import (
    GossipSettings,
    RaftSettings,
    RingSettings,
    Settings,
    SyncSettings,
)
from microos.settings._settings import _FIELD_TYPES, _SETTING_TYPES, tune

KEY = format_key(bytes(range(32)))
TEXT = st.text("""aZ9"'\\#=[é→💡""", max_size=8)


def load(text: str = "", tmp_path: Path | None = None, **arguments: Any) -> Settings:
    path = None
    if tmp_path is not None:
        path = tmp_path / "microos.toml"
        path.write_text(text, encoding="utf-8")
    return Settings.load(path, {}, **arguments)


def validation_errors(**arguments: Any) -> tuple[str, ...]:
    with pytest.raises(SettingsError) as caught:
        Settings.load(None, {}, **arguments)
    return caught.value.errors


@pytest.mark.parametrize("preset", [Settings(), Settings.local(), Settings.lan(), Settings.wan()])
def test_every_preset_is_valid(preset: Settings) -> None:
    preset.validate()

    assert preset.raft.heartbeat_interval <= preset.raft.election_timeout_max / 8


def test_later_sources_override_earlier_ones(tmp_path: Path) -> None:
    file = tmp_path / "some.toml"
    file.write_text('cluster = "file"\nname = "file"\n[raft]\nvoters = 1\nquiet = 9.0\n')
    environment = {"MICROOS_NAME": "variable", "MICROOS_RAFT__VOTERS": "3"}

    chosen = Settings.load(file, environment, raft={"voters": 5})

    assert (chosen.cluster, chosen.name, chosen.raft.voters) == ("file", "variable", 5)
    assert chosen.raft.quiet == 9.0


def test_file_in_the_working_directory_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "microos.toml").write_text('cluster = "here"\n')
    monkeypatch.chdir(tmp_path)

    assert Settings.load(None, {}).cluster == "here"


def test_missing_file_is_a_validation_error(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="cannot be read: No such file"):
        Settings.load(tmp_path / "none.toml", {})


def test_invalid_toml_is_a_validation_error(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="invalid TOML"):
        load("bind = ", tmp_path)


def test_loopback_uses_the_local_preset_by_default() -> None:
    assert load() == Settings.local()
    assert load(preset="wan") == Settings.wan()
    assert Settings.load(None, {"MICROOS_PRESET": "lan"}) == Settings.lan()


def test_a_node_bound_to_all_addresses_must_advertise_one() -> None:
    open_node: dict[str, Any] = {"cluster": "shop", "secret": format_key(bytes(range(KEY_SIZE)))}

    for bind in ("0.0.0.0:7946", "[::]:7946"):
        (message,) = validation_errors(bind=bind, **open_node)
        assert (
            "set advertise to a routable address of this machine, such as 10.0.0.5:7946" in message
        )
        for address in ("10.0.0.5:0", "[2001:db8::5]:80"):
            Settings.load(None, {}, bind=bind, advertise=address, **open_node)
    for wrong in ("10.0.0.5:", "0.0.0.0:1", "example.com:80", ":1"):
        (message,) = validation_errors(advertise=wrong)
        assert "got (not shown); use the form 10.0.0.5, 10.0.0.5:7946" in message


def test_malformed_port_ranges_are_rejected() -> None:
    for wrong in ("127.0.0.1:9-8", "127.0.0.1:0-8", "127.0.0.1:1-65536", "127.0.0.1:1-"):
        assert validation_errors(bind=wrong) == (
            "bind: expected HOST:PORT or HOST:FIRST-LAST, got (not shown)",
        )
    (message,) = validation_errors(bind="127.0.0.1:7950-7959", advertise="10.0.0.5:7950")
    assert message.startswith("advertise: expected as many ports as in bind (10)")


@pytest.mark.parametrize("service", ["", "_HTTP", "_SEEDS", "_RPC__TIMEOUT", "_CONFIG__DB", "_A.B"])
def test_variables_of_container_platforms_are_ignored(service: str) -> None:
    injected = {
        "SERVICE_HOST": "10.96.0.12",
        "SERVICE_PORT": "7946",
        "SERVICE_PORT_GOSSIP_UDP": "7946",
        "PORT": "udp://[fd00::12]:7946",
        "PORT_7946_UDP": "udp://10.96.0.12:7946",
        "PORT_7946_UDP_PROTO": "udp",
        "PORT_7946_SCTP_ADDR": "10.96.0.12",
        "PORT_7950_TCP_PORT_END": "7959",
        "NAME": "/web/microos",
        "ENV_MICROOS_NAME": "two\nlines",
    }
    environment = {f"MICROOS{service}_{name}": value for name, value in injected.items()}

    assert Settings.load(None, environment) == Settings.local()
    for typo in ("MICROOS_PORT", "MICROOS_HTTP_PORT", "MICROOS_CLUSTER_NAME", "MICROOS_SEED"):
        with pytest.raises(SettingsError, match=typo):
            Settings.load(None, {**environment, typo: "7946"})
    own = {"MICROOS_NAME": "a", "MICROOS_CONFIG__MAIL__SMTP_SERVICE_HOST": "mail"}
    chosen = Settings.load(None, environment | own)
    assert (chosen.name, chosen.config.values) == ("a", ("mail.smtp_service_host=mail",))


@pytest.mark.parametrize(("text", "seconds"), [("500ms", 0.5), ("5m", 300), ("1h", 3600), ("2", 2)])
def test_durations_accept_a_unit(text: str, seconds: float) -> None:
    names = ("MICROOS_RPC__TIMEOUT", "MICROOS_SHUTDOWN__DRAIN_TIMEOUT")
    chosen = Settings.load(None, {**dict.fromkeys(names, text), "MICROOS_NAME": text})

    assert (chosen.rpc.timeout, chosen.shutdown.drain_timeout) == (seconds, seconds)
    assert chosen.name == text


def test_environment_supports_every_kind_of_setting() -> None:
    chosen = Settings.load(
        None,
        {
            "MICROOS_SEEDS": "127.0.0.1:1, [::1]:2",
            "MICROOS_DATA_DIR": "/data",
            "MICROOS_BOOTSTRAP": "solo",
            "MICROOS_EVENT__PLATFORM": "false",
            "MICROOS_SYNC__WAIT": "inf",
            "MICROOS_TIMEOUT": "not a setting",
            "MICROOS_TOKEN": "not a setting",
            "PATH": "/bin",
        },
    )

    assert chosen.seeds == ("127.0.0.1:1", "[::1]:2")
    assert (chosen.data_dir, chosen.bootstrap) == (Path("/data"), "solo")
    assert (chosen.event.platform, chosen.sync.wait) == (False, float("inf"))


def test_a_mistyped_variable_suggests_a_variable() -> None:
    with pytest.raises(SettingsError) as caught:
        Settings.load(environment={"MICROOS_RAFT_VOTERS": "3"})

    assert caught.value.errors == (
        "raft_voters (MICROOS_RAFT_VOTERS): no such setting; did you mean MICROOS_RAFT__VOTERS?",
    )


def test_errors_from_all_sources_are_reported_together(tmp_path: Path) -> None:
    file = tmp_path / "some.toml"
    file.write_text('nmae = "x"\nraft = 1\n[gossip]\nprobe_interval = "often"\n')

    with pytest.raises(SettingsError) as caught:
        Settings.load(file, {"MICROOS_RAFT__VOTERS": "x"}, bootstrap="maybe", preset=[], bind="x")

    assert caught.value.errors == (
        f"nmae ({file}): no such setting; did you mean name?",
        f"raft ({file}): expected a section [raft], got a single value",
        f"gossip.probe_interval ({file}): expected a number > 0, got (not shown)",
        "raft.voters (MICROOS_RAFT__VOTERS): expected an integer, got (not shown)",
        "bootstrap (argument): expected one of seeds, solo, join, got (not shown)",
        "preset (argument): expected one of local, lan, wan, got []",
        "bind: expected HOST:PORT, got (not shown); "
        "use the form :7946, :7950-7959 or 10.0.0.5:7946",
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"raft": {"heartbeat_interval": 0.2}}, "raft.heartbeat_interval: expected at most"),
        ({"raft": {"dead_after": 1.0}}, "raft.dead_after: expected at least 10 times"),
        ({"raft": {"voters": 2}}, "raft.voters: expected 0, 1, 3 or 5, got (not shown)"),
        ({"ring": RingSettings(batch_window=3.0)}, "ring.batch_window: expected at most"),
        ({"ring": {"weight": 17}}, "ring.weight (argument): expected an integer >= 1 and <= 16"),
        ({"ring": {"zone": "z" * 129}}, "ring.zone: expected 0..128 bytes"),
        ({"ring": {"zone": "eu/"}}, "ring.zone: expected ZONE or REGION/ZONE, such as 'eu/a'"),
        ({"trace": {"sample": 1.5}}, "trace.sample (argument): expected a num"),
        ({"sync": {"ttl": 0.1}}, "sync.ttl: expected at least twice"),
        (
            {"raft": {"election_timeout_max": 31.0, "dead_after": 310.0}, "sync": {"ttl": 62.0}},
            "raft.election_timeout_max: expected at most 30 s",
        ),
        (
            {"raft": {"election_timeout_max": 0.08, "heartbeat_interval": 0.01}},
            "raft.election_timeout_max: expected at least 0.1 s, so that a lock",
        ),
        (
            {"gossip": {"probe_interval": 3.0, "probe_timeout_max": 2.0}},
            "gossip.probe_timeout_max: expected at most 1 s with this preset",
        ),
        ({"sync": {"wait": float("nan")}}, "sync.wait (argument): expected a number >= 0"),
        ({"gossip": {"probe_timeout_max": 1.0}}, "gossip.probe_timeout_max: expected below"),
        (
            {"gossip": {"probe_timeout_max": 0.005}},
            "gossip.probe_timeout_max: expected at least 0.1 s",
        ),
        ({"gossip": GossipSettings(eager_delay=1.0)}, "gossip.eager_delay: expected at most"),
        (
            {"gossip": {"datagram_size": 500}},
            "gossip.datagram_size (argument): expected an integer",
        ),
        ({"name": "a\nb"}, "name: expected 0..128 bytes of printable characters"),
        ({"name": "é" * 65}, "name: expected 0..128 bytes"),
        ({"cluster": ""}, "cluster: expected 1..255 bytes"),
        ({"seeds": ["127.0.0.1"]}, "seeds: expected HOST:PORT, got (not shown)"),
        ({"seeds": ["a:1", "b:99999"]}, "seeds (address 2): expected HOST:PORT"),
        ({"seeds": ["127.0.0.1:0"]}, "seeds: expected an address with a nonzero port"),
        ({"seeds": ["a:1", "a:1"]}, "seeds: duplicate address 'a:1' (listed 2 times)"),
        (
            {"seeds": [f"a:{n}" for n in range(1, 66)]},
            "seeds: expected at most 64 addresses, but found 65",
        ),
        ({"bootstrap": "join"}, "bootstrap: `join` requires at least one seed address"),
        ({"data_dir": 3}, "data_dir (argument): expected a path or None, got (not shown)"),
    ],
)
def test_invalid_settings_are_reported_with_their_name(
    arguments: dict[str, Any], message: str
) -> None:
    (found,) = validation_errors(**arguments)

    assert found.startswith(message)
    assert "\n" not in found


def test_binding_off_loopback_needs_a_secret() -> None:
    assert validation_errors(bind="10.0.0.5:7946") == (
        "bind: listening on the non-loopback address 10.0.0.5 requires a cluster secret; "
        "generate one with `microos keygen` and set MICROOS_SECRET on every node, "
        "or bind to 127.0.0.1",
    )
    assert len(validation_errors(bind="example.org:1", cluster="shop")) == 1
    load(bind="10.0.0.5:7946", secret=KEY).validate()


@pytest.mark.parametrize(
    ("secret", "message"),
    [
        (
            "hunter2",
            "key 1 must be 32 bytes encoded as base64 or hex, got a string of 7 characters",
        ),
        (
            f"{KEY},",
            "key 2 must be 32 bytes encoded as base64 or hex, got a string of 0 characters",
        ),
        (f"{KEY}, {KEY}", "keys 1 and 2 have the same ID "),
        (",".join([KEY] * 9), "expected at most 8 keys, but found 9"),
    ],
)
def test_invalid_secret_is_not_shown(secret: str, message: str) -> None:
    (found,) = validation_errors(secret=secret)

    assert found.startswith(f"secret: {message}")
    assert KEY not in found
    assert "hunter2" not in found


def test_a_file_with_the_secret_must_be_private(tmp_path: Path) -> None:
    file = tmp_path / "microos.toml"
    file.write_text(f'secret = "{KEY}"')
    file.chmod(0o644)

    with pytest.raises(SettingsError, match=r"other users can access the file \(mode 0644\)"):
        Settings.load(file, {})
    file.chmod(0o600)
    assert Settings.load(file, {}).secret == KEY


def test_secret_is_not_shown() -> None:
    chosen = Settings.load(None, {"MICROOS_SECRET": KEY})

    assert chosen.secret == KEY
    assert KEY not in repr(chosen) + chosen.explain()
    assert "# secret is set (redacted)" in chosen.explain()
    with pytest.raises(SettingsError) as caught:
        Settings(secret=KEY.encode()).validate()  # type: ignore[arg-type]
    assert str(caught.value) == "secret: expected a string or None, got an invalid value (redacted)"


WAYS: dict[str, Callable[..., Settings]] = {
    "constructor": Settings,
    "preset": Settings.lan,
    "replace": lambda **changes: Settings.lan().replace(**changes),
    "copy": lambda **changes: replace(Settings.lan(), **changes),
    "load": lambda **changes: Settings.load(None, {}, preset="lan", **changes),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("changes", "field", "expected"),
    [
        ({"data_dir": "/var/lib/x"}, "data_dir", Path("/var/lib/x")),
        ({"seeds": ["127.0.0.1:1"]}, "seeds", ("127.0.0.1:1",)),
        ({"ring": {"participate": False}}, "ring", RingSettings(participate=False)),
        ({"ring": {}}, "ring", RingSettings()),
        ({"sync": {"ttl": 20}}, "sync", SyncSettings(ttl=20.0)),
    ],
)
def test_every_way_to_create_settings_converts_values_alike(
    way: str, changes: dict[str, Any], field: str, expected: object
) -> None:
    chosen = WAYS[way](**changes)

    assert getattr(chosen, field) == expected
    assert type(getattr(chosen, field)) is type(expected)
    assert chosen == Settings.lan().replace(**{field: expected})


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("changes", "validation_errors"),
    [
        ({"data_dir": 3, "name": 4}, ["data_dir", "name"]),
        ({"seeds": "127.0.0.1:1"}, ["seeds"]),
        ({"gossip": 3}, ["gossip"]),
        ({"raft": RaftSettings(voters="3")}, ["raft.voters"]),  # type: ignore[arg-type]
        ({"ring": {"particpate": False, "weight": 0}}, ["ring.particpate", "ring.weight"]),
    ],
)
def test_every_way_to_create_settings_reports_the_same_errors(
    way: str, changes: dict[str, Any], validation_errors: list[str]
) -> None:
    with pytest.raises(SettingsError) as of_file:
        Settings.load(None, {}, preset="lan", **changes)
    with pytest.raises(SettingsError) as caught:
        WAYS[way](**changes)

    argument_errors = sorted(message.replace(" (argument)", "") for message in caught.value.errors)
    assert argument_errors == sorted(
        message.replace(" (argument)", "") for message in of_file.value.errors
    )
    assert [message.partition(":")[0] for message in argument_errors] == validation_errors


def test_section_given_as_a_mapping_keeps_the_other_fields() -> None:
    chosen = Settings.local(raft={"voters": 3}).replace(raft={"learners": 2})

    expected = replace(Settings.local().raft, voters=3, learners=2)
    assert chosen.raft == expected


def test_empty_section_changes_nothing_but_must_exist() -> None:
    assert Settings.local(ring={}) == Settings.local()
    with pytest.raises(SettingsError, match="rign: no such setting"):
        Settings.local(rign={})


def test_relations_between_settings_are_checked_only_by_validate() -> None:
    step = Settings.lan(bind="10.0.0.5:7946")

    with pytest.raises(SettingsError, match="requires a cluster secret"):
        step.validate()
    step.replace(secret=KEY, cluster="shop").validate()


def test_section_can_be_given_as_an_object() -> None:
    chosen = load(gossip=GossipSettings(gossip_fanout=4), preset="lan")

    assert chosen == Settings.lan().replace(gossip=GossipSettings(gossip_fanout=4))


@pytest.mark.slow
@given(
    name=TEXT,
    directory=st.none() | TEXT.map(lambda text: Path(f"/{text}x")),
    seeds=st.lists(st.integers(1, 65535), unique=True, max_size=3),
    ttl=st.floats(12.0, 1e9),
    wait=st.floats(0.0),
    platform=st.booleans(),
    learners=st.integers(1, 10**9),
)
@settings(max_examples=10, deadline=None)
def test_output_of_explain_can_be_loaded(
    tmp_path_factory: pytest.TempPathFactory,
    name: str,
    directory: Path | None,
    seeds: list[int],
    ttl: float,
    wait: float,
    platform: bool,
    learners: int,
) -> None:
    preset = Settings.wan()
    chosen = preset.replace(
        name=name,
        data_dir=directory,
        seeds=tuple(f"[::1]:{port}" for port in seeds),
        sync=SyncSettings(ttl=ttl, wait=wait),
        raft=replace(preset.raft, learners=learners),
        event={"platform": platform},
    )
    file = tmp_path_factory.getbasetemp() / "explained.toml"
    file.write_text(chosen.explain(), encoding="utf-8")

    assert Settings.load(file, {}) == chosen


@pytest.mark.parametrize("preset", [Settings.local(), Settings.lan(), Settings.wan()])
def test_explain_names_the_preset_instead_of_its_values(preset: Settings, tmp_path: Path) -> None:
    text = preset.explain()

    assert "suspicion_factor" not in text
    assert load(text, tmp_path) == preset


@pytest.mark.parametrize("way", WAYS)
def test_a_preset_only_field_is_not_a_setting(way: str) -> None:
    with pytest.raises(
        SettingsError, match=r"raft\.inflight_max.*: only the preset chooses this value; remove it$"
    ):
        WAYS[way](raft={"inflight_max": 1})


def test_a_preset_only_field_has_no_variable() -> None:
    with pytest.raises(
        SettingsError, match=r"INFLIGHT_MAX\): only the preset chooses this value; remove it$"
    ):
        Settings.load(None, {"MICROOS_RAFT__INFLIGHT_MAX": "1"})


def test_tuned_values_survive_later_changes() -> None:
    chosen = tune(Settings.wan(), raft={"inflight_max": 1}).replace(raft={"voters": 3})

    assert chosen.raft == replace(Settings.wan().raft, inflight_max=1, voters=3)


def test_explain_describes_every_field() -> None:
    text = Settings().explain()

    for name, kind in _SETTING_TYPES.items():
        field = name.rpartition(".")[2]
        words = describe_type(kind)
        line = f"# {field}" if attrgetter(name)(Settings()) is None else f"{field} = "
        assert f"\n# {words[0].upper()}{words[1:]}.\n{line}" in text or (
            name in ("secret", "config.values")
        )


def test_an_empty_variable_unsets_the_grace_period() -> None:
    chosen = Settings.load(environment={"MICROOS_SHUTDOWN__GRACE_PERIOD": ""})

    assert chosen.shutdown.grace_period is None


@pytest.mark.slow
def test_every_field_is_used() -> None:
    package = Path(microos.settings.__file__).parents[1]
    code = "".join(
        file.read_text(encoding="utf-8")
        for file in package.rglob("*.py")
        if file.parent.name != "settings"
    )

    fields = {name.rpartition(".")[2] for name in _FIELD_TYPES}
    assert {field for field in fields if not re.search(rf"\.{field}\b", code)} == set()


def test_a_tilde_in_the_data_directory_means_the_home_directory() -> None:
    loaded = Settings.load(environment={"MICROOS_DATA_DIR": "~/shop-data"})

    assert loaded.data_dir == Path.home() / "shop-data"
    assert Settings(data_dir=Path("~/shop-data")).data_dir == loaded.data_dir
