"""The X.509 certificates with which nodes authenticate each other.

    cluster key ─HKDF─▶ CA seed (Ed25519) ──────signs──────▶ leaf certificate of one process
                        the same on every node               microos:AXk3… = encrypted name

Anyone who holds the cluster key can sign certificates, so each node issues its own certificate at
startup without depending on any other node, even before the cluster exists. A certificate proves
that its issuer holds a cluster key, but not that the node ID in it is genuine. As with the shared
datagram key, any node can impersonate the others.

An unauthenticated client sees our certificate before presenting its own, so the subject alternative
name is encrypted with the cluster key (`_base/security/keyring.py`):

| | subject alternative name (exactly one, percent-encoded, then encrypted) |
|---|---|
| node | `spiffe://<label>/svc/<service, or else name>/node/<node id>` |
| CLI | `spiffe://<label>/control` |

All keys are Ed25519 and all numeric fields have a fixed width, because the simulator relies on
every handshake having the same size. Certificates don't expire, but become invalid when the cluster
key that signed them is removed. To that end, `tls.py` disables OpenSSL's validity period check, and
the certificates use the dates that RFC 5280 defines for "no expiration".

This is the only module that imports x509.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from datetime import UTC, datetime  # det: fixed dates only, no clock is read
from urllib.parse import quote, unquote

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from microos._base.security.keyring import DecryptionError, Keyring

CONTROL = ""
"""The placeholder node ID in the CLI's certificate."""

SERIAL_BITS = 64

ENCRYPTED_PREFIX = "microos:"
"""The URI scheme that marks an encrypted subject alternative name."""

_NAME_CONTEXT = ("certificate name",)


_BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


def uri_of(label: str, name: str, node: str) -> str:
    """Return the SPIFFE ID of a node, or of the CLI if `node` is `CONTROL`."""
    cluster = quote(label, safe="")
    if node == CONTROL:
        return f"spiffe://{cluster}/control"
    return f"spiffe://{cluster}/svc/{quote(name, safe='')}/node/{quote(node, safe='')}"


def node_of(names: Sequence[tuple[str, str]], label: str) -> str:
    """Return the node ID in a verified certificate, or `CONTROL`.

    Args:
        names: The certificate's subject alternative names, as (kind, value) pairs.

    Raises:
        DecryptionError: If the certificate doesn't contain exactly one name, or the name belongs to
            another cluster.
    """
    our_cluster = quote(label, safe="")
    match names:
        case [("URI", uri)]:
            match uri.split("/"):
                case ["spiffe:", "", cluster, "svc", _, "node", node]:
                    if cluster == our_cluster and node:  # An empty ID would pass for `CONTROL`.
                        return unquote(node)
                case ["spiffe:", "", cluster, "control"] if cluster == our_cluster:
                    return CONTROL
    raise DecryptionError(
        f"the certificate must identify exactly one node in cluster {label!r} "
        f"(subject alternative names found: {len(names)})",
        reason="unauthenticated",
    )


def service_of(names: Sequence[tuple[str, str]]) -> str:
    """Return the service name in a certificate that `node_of` accepted, or "" for the CLI."""
    [(_, uri)] = names
    match uri.split("/"):
        case ["spiffe:", "", _, "svc", service, *_]:
            return unquote(service)
    return ""


def encrypt_uri(uri: str, keyring: Keyring, nonce: bytes) -> str:
    """Encrypt a certificate name so that only holders of a cluster key can read it."""
    ciphertext = keyring.encrypt_value(uri.encode(), nonce, _NAME_CONTEXT)
    return ENCRYPTED_PREFIX + urlsafe_b64encode(ciphertext).decode()


def decrypt_names(names: Sequence[tuple[str, str]], keyring: Keyring) -> Sequence[tuple[str, str]]:
    """Decrypt a certificate's names, for use with `node_of`.

    Raises:
        DecryptionError: If a name wasn't encrypted with one of this cluster's keys.
    """
    decrypted = []
    try:
        for kind, name in names:
            ciphertext = urlsafe_b64decode(name.removeprefix(ENCRYPTED_PREFIX))
            plaintext = keyring.decrypt_value(ciphertext, _NAME_CONTEXT)
            decrypted.append((kind, plaintext.decode()))
    except (DecryptionError, ValueError) as error:
        raise DecryptionError(
            "the certificate's name wasn't encrypted with any of this cluster's keys",
            reason="unauthenticated",
        ) from error
    return decrypted


def ca_certificate(seed: bytes, id: int) -> x509.Certificate:
    """Return the CA certificate for cluster key `id`. Every node derives the same certificate."""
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
    authority_seed: bytes, key_id: int, uri: str, *, secret: bytes, serial: int
) -> tuple[bytes, bytes]:
    """Return a PEM certificate and its private key, signed by the CA of a cluster key.

    Args:
        authority_seed: The seed of the CA's private key.
        key_id: The ID of the cluster key from which that seed was derived.
        uri: The encrypted subject alternative name, as returned by `encrypt_uri`.
        secret: 32 random bytes to use as the new certificate's private key.
        serial: A random 64-bit serial number, unique to this certificate.
    """
    authority_key = Ed25519PrivateKey.from_private_bytes(authority_seed)
    leaf_key = Ed25519PrivateKey.from_private_bytes(secret)
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)])
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    # Set an extra high bit so that the serial number, and therefore the certificate, has a fixed
    # length.
    padded_serial = (1 << SERIAL_BITS) | serial

    # The subject is empty, because only the encrypted name may identify the node. RFC 5280 then
    # requires that name to be marked as critical.
    certificate = (
        _certificate_builder(
            subject=x509.Name([]), issuer=_authority_name(key_id), serial=padded_serial
        )
        .public_key(leaf_key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(signer, critical=False)
        .add_extension(names, critical=True)
        .sign(authority_key, algorithm=None)  # Ed25519 has its hash function built in.
    )
    private_pem = leaf_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM), private_pem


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
