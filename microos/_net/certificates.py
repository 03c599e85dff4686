"""The certificates that identify nodes to each other.

    cluster key ─HKDF─▶ seed of the authority (Ed25519) ─signs─▶ certificate of one process start
                        equal on every node                      microos:AXk3… = sealed name

Every holder of the cluster key can sign certificates. Each node therefore issues its own when it
starts and depends on no other node, even before the cluster exists. A certificate proves only that
a holder of a cluster key claims this node id. As with the shared key of the datagrams, a dishonest
member can impersonate others.

An outsider who connects receives the certificate before showing its own. So the name in it is
sealed with the cluster key (`_security/keyring.py`):

| | subject alternative name (exactly one, percent-encoded, then sealed) |
|---|---|
| node | `spiffe://<label>/svc/<service, or else name>/node/<node id>` |
| command line | `spiffe://<label>/control` |

All keys are Ed25519 and all numbers have a fixed width, so that every handshake has the same size.
The simulator depends on that. Certificates do not expire; they become invalid when their key is
removed. `tls.py` disables OpenSSL's time check, and the dates used here are those that RFC 5280
defines for "no expiry".

In a cluster with join tokens, the certificates of a node contain its registered key (`MemberKey`).
Each node compares it, so no member can impersonate another (`_cluster/admission/admission.py`).

This is the only module that imports x509.
"""

from __future__ import annotations

import hashlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from datetime import UTC, datetime  # det: fixed dates only, no clock is read
from urllib.parse import quote, unquote

from cryptography import x509
from cryptography.exceptions import InvalidSignature, InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from microos._security.keyring import DecryptionError, Keyring

CONTROL = ""
"""Takes the place of the node id in the certificate of a command line."""

SERIAL_BITS = 64

ENCRYPTED_PREFIX = "microos:"
"""Scheme of the URI that contains a sealed name."""

_BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


def uri_of(label: str, name: str, node: str) -> str:
    """Return the certificate name of a node, or of a command line if `node` is `CONTROL`."""
    cluster = quote(label, safe="")
    if node == CONTROL:
        return f"spiffe://{cluster}/control"
    return f"spiffe://{cluster}/svc/{quote(name, safe='')}/node/{quote(node, safe='')}"


def node_of(names: Sequence[tuple[str, str]], label: str) -> str:
    """Return the node id in a verified certificate, or `CONTROL`.

    Args:
        names: The subject alternative names of the certificate: (kind, value).

    Raises:
        DecryptionError: There is not exactly one name, or it names another cluster.
    """
    if len(names) == 1 and names[0][0] == "URI":
        match names[0][1].split("/"):
            case ["spiffe:", "", cluster, "svc", _, "node", node] if node:
                if cluster == quote(label, safe=""):
                    return unquote(node)
            case ["spiffe:", "", cluster, "control"] if cluster == quote(label, safe=""):
                return CONTROL
    raise DecryptionError(
        f"expected a certificate that names one node of cluster {label!r}, "
        f"found {len(names)} names, or one of another cluster",
        reason="unauthenticated",
    )


def service_of(names: Sequence[tuple[str, str]]) -> str:
    """Return the service in a certificate that `node_of` has accepted; empty for a command line."""
    parts = names[0][1].split("/")
    return unquote(parts[4]) if parts[3] == "svc" else ""


def encrypt_uri(uri: str, keyring: Keyring, nonce: bytes) -> str:
    """Return a certificate name that only holders of a cluster key can read."""
    return ENCRYPTED_PREFIX + urlsafe_b64encode(keyring.encrypt_value(uri.encode(), nonce)).decode()


def decrypt_names(names: Sequence[tuple[str, str]], keyring: Keyring) -> Sequence[tuple[str, str]]:
    """Return the names of a certificate in clear, for `node_of`.

    Raises:
        DecryptionError: A name was not sealed with a key of this cluster.
    """
    try:
        return [
            (
                kind,
                keyring.decrypt_value(
                    urlsafe_b64decode(name.removeprefix(ENCRYPTED_PREFIX))
                ).decode(),
            )
            for kind, name in names
        ]
    except (DecryptionError, ValueError) as error:
        raise DecryptionError(
            "expected a certificate name that is sealed with a key of this cluster, found another",
            reason="unauthenticated",
        ) from error


def ca_certificate(seed: bytes, id: int) -> x509.Certificate:
    """Return the certificate of the authority of key `id`. It has the same bytes on every node."""
    key = Ed25519PrivateKey.from_private_bytes(seed)
    public = key.public_key()
    return (
        _certificate_builder(_authority_name(id), _authority_name(id), 1)
        .public_key(public)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(key, None)
    )


def leaf_certificate(
    seed: bytes, id: int, uri: str, *, secret: bytes, serial: int
) -> tuple[bytes, bytes]:
    """Return (certificate, private key) as PEM, signed by the authority of key `id`.

    Args:
        seed: The seed of the authority.
        uri: The result of `encrypt_uri`.
        secret: 32 random bytes, used as the private key.
        serial: 64 random bits, unique per certificate.
    """
    authority_key = Ed25519PrivateKey.from_private_bytes(seed)
    key = Ed25519PrivateKey.from_private_bytes(secret)
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    # The bit above the serial keeps the width of the number constant, and with it the certificate's
    # size.
    certificate = (
        _certificate_builder(x509.Name([]), _authority_name(id), 1 << SERIAL_BITS | serial)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(signer, critical=False)
        .add_extension(names, critical=True)
        .sign(authority_key, None)
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM), private


def public_key_of(certificate: bytes) -> bytes:
    """Return the public key in a verified certificate (DER).

    Raises:
        DecryptionError: It is not an Ed25519 key. Any holder of the cluster key can sign such ones.
    """
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if isinstance(key, Ed25519PublicKey):
        return key.public_bytes_raw()
    raise DecryptionError(
        "expected a certificate with an Ed25519 key, found another", reason="unauthenticated"
    )


class MemberKey:
    """The private key of a member, whose public half the cluster has registered.

    Args:
        secret: 32 random bytes. They are the private key of the member's certificates.
    """

    def __init__(self, secret: bytes) -> None:
        self.secret = secret
        opening = hashlib.sha256(b"microos member 1" + secret).digest()
        self._opening = X25519PrivateKey.from_private_bytes(opening)
        self._signing = Ed25519PrivateKey.from_private_bytes(secret)
        self.public = self._signing.public_key().public_bytes_raw() + self._opening_public()
        """64 bytes: the key in its certificates, and the key that `encrypt_for` uses."""

    def _opening_public(self) -> bytes:
        return self._opening.public_key().public_bytes_raw()

    def sign(self, data: bytes) -> bytes:
        """Return the signature that `is_signed` checks: 64 bytes."""
        return self._signing.sign(data)

    def open(self, sealed: bytes) -> bytes:
        """Return the data that `encrypt_for` has sealed for this member.

        Raises:
            DecryptionError: It was sealed for another one.
        """
        try:
            sender = sealed[:32]
            shared = self._opening.exchange(X25519PublicKey.from_public_bytes(sender))
            cipher = _one_time_cipher(shared, sender, self._opening_public())
            return cipher.decrypt(bytes(12), sealed[32:], None)
        except (InvalidTag, ValueError) as error:
            raise DecryptionError(
                "expected data that is sealed for this node, found other"
            ) from error


def is_signed(member: bytes, data: bytes, signature: bytes) -> bool:
    """Return whether a member has signed data, given its `MemberKey.public`."""
    try:
        Ed25519PublicKey.from_public_bytes(member[:32]).verify(signature, data)
    except (InvalidSignature, ValueError):
        return False
    return True


def encrypt_for(member: bytes, data: bytes, secret: bytes) -> bytes:
    """Return data that only one member can open: an X25519 key and the ciphertext, 48 bytes longer.

    Args:
        member: Its `MemberKey.public`. If that is not a valid key, the result is empty.
        secret: 32 random bytes, used once.
    """
    own, public = X25519PrivateKey.from_private_bytes(secret), member[32:]
    try:
        shared = own.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        return b""  # Otherwise a faulty member could prevent its own exclusion.
    sender = own.public_key().public_bytes_raw()
    return sender + _one_time_cipher(shared, sender, public).encrypt(bytes(12), data, None)


def _one_time_cipher(shared: bytes, sender: bytes, receiver: bytes) -> AESGCM:
    return AESGCM(hashlib.sha256(b"microos seal 1" + shared + sender + receiver).digest())


def _authority_name(id: int) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"microos ca {id:03d}")])


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, serial: int
) -> x509.CertificateBuilder:
    return x509.CertificateBuilder(
        subject_name=subject,
        issuer_name=issuer,
        serial_number=serial,
        not_valid_before=_BEGIN,
        not_valid_after=_END,
    )


def _usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
