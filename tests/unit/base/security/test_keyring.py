import base64

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos._base.security.keyring import (
    DecryptionError,
    Keyring,
    ReplayWindows,
    format_key,
    key_id,
    parse_keys,
)
from microos._base.types import BootId
from microos._kernel.net import wire
from microos.errors import RemoteProtocolError

A, B, C = (bytes([number]) * 32 for number in (1, 2, 3))
HEAD = b"head"

boots = st.integers(1, 2**64 - 1).map(BootId)
counters = st.integers(1, 2**64 - 1)


def keyring(*keys: bytes, label: str = "shop") -> Keyring:
    return Keyring(keys or (A,), label)


def reason_of(
    decrypter: Keyring, encrypter: Keyring, *, sender: int = 7, head: bytes = HEAD
) -> str:
    """Return the reason why `decrypter` rejects a payload of `encrypter`."""
    encrypted = encrypter.encrypt(BootId(7), 1, HEAD, b"payload")
    with pytest.raises(DecryptionError) as caught:
        decrypter.decrypt(encrypter.primary_id, BootId(sender), 1, head, encrypted)
    decrypter.check()
    return caught.value.reason


# Keys as strings.


def test_keys_are_parsed_from_base64_and_hex() -> None:
    assert parse_keys(format_key(A)) == parse_keys(A.hex()) == (A,)
    assert parse_keys(f" {format_key(B)} ,\n{A.hex().upper()}\n") == (B, A)


@given(st.text(max_size=43))
def test_invalid_key_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"^(expected|key \d must be|the value is empty;) [^\n]*$"):
        parse_keys(text)


@given(st.binary(min_size=32, max_size=32))
def test_key_id_is_never_zero(key: bytes) -> None:
    assert 1 <= key_id(key) <= 255


def test_keys_with_equal_ids_are_rejected() -> None:
    first: dict[int, bytes] = {}
    for number in range(1000):
        key = number.to_bytes(32, "big")
        if (other := first.setdefault(key_id(key), key)) != key:
            break

    with pytest.raises(ValueError, match="keys 1 and 3 have the same ID"):
        parse_keys(",".join(map(format_key, (other, A, key))))


# Encryption.


@given(boots, counters, st.binary(), st.binary())
def test_encryption_matches_aes_gcm_with_an_hkdf_subkey(
    boot: BootId, counter: int, head: bytes, payload: bytes
) -> None:
    info = b"microos gossip 1" + boot.to_bytes(8, "big")
    oracle = AESGCM(HKDF(SHA256(), 32, b"shop", info).derive(A))

    encrypted = keyring().encrypt(boot, counter, head, payload)

    assert encrypted == oracle.encrypt(b"\0" * 4 + counter.to_bytes(8, "big"), payload, head)
    assert keyring(B, A).decrypt(key_id(A), boot, counter, head, encrypted) == payload


@given(st.binary(max_size=60), st.data())
def test_datagram_with_a_flipped_bit_is_rejected(payload: bytes, data: st.DataObject) -> None:
    packet = bytearray(wire.pack_datagram(5, BootId(7), 1, payload, keyring()))
    bit = data.draw(st.integers(0, 8 * len(packet) - 1))
    packet[bit // 8] ^= 1 << bit % 8

    with pytest.raises(RemoteProtocolError):
        wire.unpack_datagram(bytes(packet), 5, keyring())


def test_decryption_requires_key_label_sender_and_header() -> None:
    assert reason_of(keyring(B), keyring(A)) == "unknown_key"
    assert reason_of(keyring(A, label="other"), keyring(A)) == "forged"
    assert reason_of(keyring(A), keyring(A), sender=8) == "forged"
    assert reason_of(keyring(A), keyring(A), head=b"dead") == "forged"


def test_unencrypted_and_encrypted_nodes_reject_each_other() -> None:
    plain = wire.pack_datagram(5, BootId(7), 1, b"x")
    encrypted = wire.pack_datagram(5, BootId(7), 1, b"x", keyring())

    with pytest.raises(DecryptionError) as at_encrypted:
        wire.unpack_datagram(plain, 5, keyring())
    with pytest.raises(DecryptionError) as at_plain:
        wire.unpack_datagram(encrypted, 5)

    assert (at_encrypted.value.reason, at_plain.value.reason) == ("plain", "encrypted")
    assert len(encrypted) == limits.DATAGRAM_HEADER + 1 + limits.DATAGRAM_TAG


def test_another_key_with_the_same_id_does_not_decrypt() -> None:
    colliding = next(
        key
        for number in range(5000)
        if key_id(key := number.to_bytes(32, "big")) == key_id(A) and key != A
    )

    assert reason_of(keyring(colliding), keyring(A)) == "forged"


@given(boots, boots, counters)
def test_every_sender_has_its_own_subkey(one: BootId, other: BootId, counter: int) -> None:
    ring = keyring()

    same = ring.encrypt(one, counter, b"", b"x" * 16) == ring.encrypt(
        other, counter, b"", b"x" * 16
    )

    assert same == (one == other)


def test_only_authenticated_senders_are_remembered_up_to_a_limit() -> None:
    ring, sender = keyring(), keyring()
    encrypted = sender.encrypt(BootId(1), 1, HEAD, b"x")

    for boot in range(2, 100):
        with pytest.raises(DecryptionError):
            ring.decrypt(ring.primary_id, BootId(boot), 1, HEAD, encrypted)
    assert len(ring._ciphers) == 0
    ring.decrypt(ring.primary_id, BootId(1), 1, HEAD, encrypted)
    assert len(ring._ciphers) == 1
    for boot in range(1, limits.SENDERS_MAX + 10):
        ring.encrypt(BootId(boot), 1, HEAD, b"x")
    ring.check()
    assert len(ring._ciphers) == limits.SENDERS_MAX


def test_repr_does_not_show_keys() -> None:
    displayed = repr(keyring(A, B))

    assert displayed == f"<Keyring encrypts with {key_id(A)}, accepts {key_id(A)}, {key_id(B)}>"


def test_authorities_depend_on_keys_and_label() -> None:
    ring = keyring(B, A)

    assert list(ring.authorities()) == [key_id(B), key_id(A)]
    assert ring.authorities()[key_id(A)] == keyring(A).authorities()[key_id(A)]
    assert keyring(A).authorities() != keyring(A, label="other").authorities()
    oracle = HKDF(SHA256(), 32, b"shop", b"microos ca 1").derive(A)
    assert ring.authorities()[key_id(A)] == oracle


# Replays.


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.integers(1, 3).map(BootId),
            st.integers(1, 40) | st.integers(1000, 1100) | st.integers(2020, 2100) | counters,
        ),
        max_size=80,
    ),
    st.sampled_from([0, 1, 64, 1023]),
)
def test_replay_window_matches_a_set_of_accepted_counters(
    packets: list[tuple[BootId, int]], recent: int
) -> None:
    replays = ReplayWindows()
    taken: dict[BootId, set[int]] = {}
    first_accepted: dict[BootId, int] = {}

    for sender, counter in packets:
        if not replays.knows(sender):
            replays.begin(sender, counter, recent)
            first_accepted[sender] = counter - recent
            taken[sender] = {counter}
        known = taken[sender]
        old = counter <= max(known) - limits.REPLAY_WINDOW or counter < first_accepted[sender]
        expected = not old and counter not in known

        assert replays.is_new(sender, counter) == expected
        replays.check()
        if expected:
            known.add(counter)


def test_the_least_recent_sender_is_evicted_first() -> None:
    replays = ReplayWindows()

    for boot in range(1, limits.SENDERS_MAX + 2):
        replays.begin(BootId(boot), 1, 0)

    replays.check()
    assert not replays.knows(BootId(1))
    assert not replays.is_new(BootId(2), 1)


def test_key_text_is_base64() -> None:
    assert base64.b64decode(format_key(C)) == C


def test_a_stored_value_is_authentic_only_in_its_context() -> None:
    context = ("config secret", "db", "password")
    ciphertext = keyring(A).encrypt_value(b"hunter2", bytes(12), context)

    assert keyring(B, A).decrypt_value(ciphertext, context) == b"hunter2"
    for ring, other, reason in (
        (keyring(A), ("backup",), "forged"),
        (keyring(A), ("config secret", "dbpass", "word"), "forged"),
        (keyring(B), context, "unknown_key"),
    ):
        with pytest.raises(DecryptionError) as caught:
            ring.decrypt_value(ciphertext, other)
        assert caught.value.reason == reason
