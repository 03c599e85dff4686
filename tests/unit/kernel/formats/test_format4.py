"""What join tokens and their clients did in formats 1 to 4 has the same effect today."""

from hashlib import sha256

import pytest
from msgspec.msgpack import decode, encode

from microos._base.types import pack_position
from microos._kernel.formats import format4
from microos._kernel.formats.step import StoredKeys
from microos.errors import StorageError
from microos.raft.entry import CommandStamp, LogCommand

SYSTEM, GROUPS, ACCOUNTS, REGISTRY = 0, 4, 6, 7
ABOUT = (1_000_000, "", "a")
A, B, MACHINE = "a" * 32, "b" * 32, "c" * 16
CLIENT = f"{'0' * 15}-{MACHINE}"


class Log:
    """The log of the members A and B and of a client, each with a session."""

    def __init__(self, format=4):
        self.step = format4.Conversion(StoredKeys("test", []), format)
        self.step.snapshot({})
        self.index = 0
        self.sessions = {}
        for node in (A, B, CLIENT):
            self.append(SYSTEM, 1, 10.0, node, 1, by=None)
            self.sessions[node] = pack_position(1, self.index)
        self.append(REGISTRY, 1, ABOUT, machine(A), b"")
        self.append(REGISTRY, 2, ABOUT, sha256(b"token").digest(), (), 10**9, 3)
        self.append(REGISTRY, 3, ABOUT, b"token", machine(B))
        self.append(REGISTRY, 3, ABOUT, b"token", machine(MACHINE, is_client=True))

    def append(self, number, *body, by=A, sequence=None):
        """Return the state machine and the body of the converted command, or None if dropped."""
        self.index += 1
        session = self.sessions.get(by, 0)
        command = LogCommand(number, session, sequence or self.index, 0, encode(body))
        converted = self.step.command(command, CommandStamp(1, self.index, 1, self.index))
        return (converted.state_machine, decode(converted.body)) if converted.body else None

    def rotate(self, number, remaining, revoked="", **envelope):
        copies = dict.fromkeys(remaining, b"")
        return self.append(REGISTRY, 4, ABOUT, number, copies, b"", revoked, **envelope)

    def join(self, group, service, by):
        client_id = by if by == CLIENT else ""
        return self.append(GROUPS, 1, group, 1, 0, "n", ["t"], 0, service, client_id, by=by)

    def ending(self, node):
        return SYSTEM, [3, [self.sessions[node]]]


def machine(id, *, is_client=False):
    return (id, "name", (id * 4).encode()[:64], ("10.0.0.1", 1), (), b"", 0, 0, is_client)


def test_a_revocation_ends_the_sessions_of_its_machine():
    log = Log()

    assert log.append(REGISTRY, 6, ABOUT, MACHINE) == log.ending(CLIENT)
    assert log.rotate(2, [A], revoked=B) == log.ending(B)


def test_a_revocation_that_was_rejected_ends_none():
    log = Log()

    assert log.append(REGISTRY, 6, ABOUT, B) is None  # It is no client.
    assert log.rotate(2, [A, "d" * 32], revoked=B) is None
    assert log.rotate(3, [A], revoked=B, sequence=100) is None
    assert log.rotate(2, [A, B]) is None
    assert log.rotate(3, [A], revoked=B, sequence=100) is None  # A retry gets the same answer.
    assert log.rotate(3, [A], revoked=B) == log.ending(B)


@pytest.mark.parametrize(("format", "members"), [(2, [A, "d" * 32]), (3, [A])])
def test_a_token_expires_by_the_wall_clock_from_format_3_on(format, members):
    log = Log(format)
    log.append(REGISTRY, 3, (10**12, "", "a"), b"token", machine("d" * 32))

    assert log.rotate(2, members, revoked=B) == log.ending(B)


def test_a_client_that_updates_an_account_keeps_its_password():
    log = Log()

    def write(tag, hash, version):
        account = ("ann", hash, (), (), {}, True, False, version)
        _, (_, _, converted) = log.append(ACCOUNTS, tag, ABOUT, account)
        return converted[1]

    write(1, "first", 0)
    write(1, "duplicate", 0)
    assert write(2, "*", 1) == "first"
    write(2, "second", 2)
    write(2, "conflict", 2)
    assert write(2, "*", 3) == "second"


def test_a_group_is_only_shared_between_trusted_services():
    log = Log()

    assert log.join("orders", "orders", by=A)
    assert log.join("orders", "billing", by=B)
    assert log.join("orders", "shop", by=CLIENT) is None
    assert log.join("shop", "shop", by=CLIENT)
    assert log.join("shop", "orders", by=A) is None

    log.append(SYSTEM, 3, [log.sessions[CLIENT]], by=None)
    log.append(GROUPS, 4, "shop")
    assert log.join("shop", "orders", by=A)


def test_a_join_that_took_a_group_from_a_client_stops_the_conversion():
    log = Log()
    log.join("mail", "shop", by=CLIENT)
    log.append(REGISTRY, 6, ABOUT, MACHINE)

    with pytest.raises(StorageError, match=f"entry {log.index + 1} .* 'mail'"):
        log.join("mail", "orders", by=A)
