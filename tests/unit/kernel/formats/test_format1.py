"""What format 1 stored means the same to today's state machines, in a snapshot and in the log."""

import pytest
from msgspec.msgpack import decode, encode

from microos._kernel.formats import format1
from microos._kernel.formats.step import Part, StoredKeys
from microos.auth._state_machine import AuthStateMachine
from microos.config._state_machine import ConfigStateMachine
from microos.event._groups.state_machine import GroupStateMachine
from microos.raft.entry import CommandStamp, LogCommand
from microos.raft.sessions import CLUSTER_VERSION
from microos.sync._state_machine import LockStateMachine

STAMP = CommandStamp(epoch=1, index=9, term=1, time=5)
CONTEXT = (1000, "root", "n0")


@pytest.fixture
def step():
    return format1.Conversion(StoredKeys("test", []))


def restored(step, machine, state):
    machine.restore(step.snapshot({machine.number: Part(1, encode(state))})[machine.number].data)
    machine.check()
    return machine


def translated(step, number, *body):
    return step.command(LogCommand(number, 7, 1, 0, encode(body)), STAMP).body


def accounts_state(accounts=(), keys=(), audit=()):
    return (8, "off", accounts, keys, (), 0, (), (), (), audit)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["admin"], ("admin", "microos:admin")),
        (["kv:read", "orders:read"], ("kv:read", "microos:kv:read", "orders:read")),
        (["microos:admin"], ()),
    ],
)
def test_an_account_may_perform_the_same_admin_operations(step, before, after):
    account = ("ann", "hash", before, (), {}, False, False, 1, 0)
    from_snapshot = restored(step, AuthStateMachine(), accounts_state([account]))
    from_log = AuthStateMachine()
    from_log.apply(7, translated(step, 6, 1, CONTEXT, account), STAMP)

    assert from_snapshot.accounts["ann"].scopes == from_log.accounts["ann"].scopes == after
    assert bool(step.dropped) == (not after)


def test_the_operator_hears_of_a_client_that_needs_login_scopes(step):
    translated(step, 6, 1, CONTEXT, ("shop", "", (), ["https://shop.example/back"]))

    (note,) = step.dropped
    assert "'shop'" in note
    assert "login_scopes" in note


def test_signing_keys_go_and_the_other_audit_records_stay_in_order(step):
    key = ("k", bytes(32), b"sealed", 0, 0)
    actions = ("create account", "replace signing key", "log in", "set mode of the rules")
    audit = [((1000 * n, "", "n0"), action, "ann", "") for n, action in enumerate(actions)]
    auth = restored(step, AuthStateMachine(), accounts_state(keys=[key], audit=audit))

    records = sorted((*auth.login_audit, *auth.audit), key=lambda record: record.revision)
    assert [each.action for each in records] == ["create account", "log in", "set policy mode"]
    assert not auth.keys
    assert translated(step, 6, 4, CONTEXT, key, "") == b""
    assert step.dropped


def test_audit_records_are_the_same_from_a_snapshot_and_from_the_log(step):
    from_log = AuthStateMachine()
    for body in (
        (1, CONTEXT, ("ann",)),
        (2, CONTEXT, ("ann", "", ["admin", "orders"], (), {"a": "b"}, False, False, 1)),
        (5, CONTEXT, ("shop.*", True, "")),
    ):
        from_log.apply(7, translated(step, 6, *body), STAMP)
    audit = [
        (CONTEXT, "create account", "ann", ""),
        (CONTEXT, "change account", "ann", "scopes: admin orders, metadata"),
        (CONTEXT, "add rule", "1", "rule 1 allows shop.* to everybody"),
    ]

    from_snapshot = restored(step, AuthStateMachine(), accounts_state(audit=audit))

    assert list(from_snapshot.audit) == list(from_log.audit)


def test_a_patch_leaves_the_keys_sorted(step):
    config = ConfigStateMachine()
    config.apply(7, translated(step, 2, 1, "app", "db", encode({"port": 1})), STAMP)
    config.apply(7, translated(step, 2, 2, "app", "db", ["host"], encode("a")), STAMP)

    assert list(decode(config.get("app", "db").document)) == ["host", "port"]


def test_offsets_with_flags_are_committed(step):
    progress = (0, 40, [(38, 2, True, True)], True, False, [])
    from_log = GroupStateMachine()
    from_log.apply(7, translated(step, 4, 1, "g", 1, 0, "n0", ["t"]), STAMP)
    from_log.apply(7, translated(step, 4, 3, "g", 1, 1, [progress]), STAMP)

    others = [(number, 0, [], False, False, []) for number in range(1, 64)]
    partitions = [(each, (7, 1), None) for each in (progress, *others)]
    state = [{"g": (["t"], [((7, 1), ("n0", 1))], partitions)}]
    from_snapshot = restored(step, GroupStateMachine(), state)

    committed = from_log.groups["g"].partitions[0].progress
    assert (committed.position, committed.crashes, committed.pending[0].crashes) == (40, 1, 1)
    assert from_snapshot.snapshot() == from_log.snapshot()


@pytest.mark.parametrize("claims", [(), ([(7, 1, 50, 1, "n0", 0, 3)], [(8, 1, 4, 1, "n1", 0, 0)])])
def test_a_lock_passes_to_its_waiter_with_a_higher_token(step, claims):
    lock = ("app", "report", (7, 1), 50, (0, 0), 0, [(8, 1, 4)], *claims)
    locks = restored(step, LockStateMachine(), (50, [lock]))
    assert [owner.token for owner in locks.dump().locks[0].owners] == [50]

    locks.on_sessions_ended((7,), STAMP)

    (owner,) = locks.dump().locks[0].owners
    assert owner.session == 8
    assert owner.token > 50


def test_the_cluster_version_is_one_that_this_release_supports(step):
    system = step.snapshot({0: Part(1, encode((1, 0, ((), ()), (), 4)))})[0]

    assert decode(system.data)[4] == decode(translated(step, 0, 5, 4))[1] <= CLUSTER_VERSION
