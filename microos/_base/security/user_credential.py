"""The credential by which a node without a secret recognizes the processes of its own user.

    $TMPDIR/microos-UID/credential         or in /tmp, if TMPDIR is unset
    $XDG_RUNTIME_DIR/microos/credential
    DATA_DIR/credential

Each file holds a random key of its own, which the first process that needs it generates. Two
processes admit each other if they have any key in common. No single place would do: cron and
systemd don't set XDG_RUNTIME_DIR, shells change TMPDIR, and in a read-only container only the data
directory is writable.

Logging out or a tmp cleaner may delete a file at any time. A running process therefore reads the
files again for each handshake, and keeps its earlier keys beside the new ones.

A *proof* is an HMAC of a message under each key. It reveals nothing about the keys, and every
message names the addresses of both ends, so a process of another user that receives a proof can't
pass it on to a node. The keys are never used for anything else.

Source: mutual authentication with nonces as in ISO/IEC 9798-4, and channel binding (RFC 5056).
"""

import hmac
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from microos._base.encoding.codec import encode
from microos._base.limits import KEY_SIZE
from microos._base.process.platform import ROOT, temporary_directories
from microos._base.security.paths import why_untrusted

CREDENTIAL_FILE = "credential"
HTTP_KEY_FILE = "http-key"

KEYS_MAX = 6
"""The number of keys that a process keeps, which allows for a replacement of each file."""

TAG_SIZE = 16
NONCE_SIZE = 16
PROOF_SIZE = KEYS_MAX * TAG_SIZE

NO_PROOF = bytes(PROOF_SIZE)
"""What a dialer sends instead of its proof if the acceptor's was invalid."""

ADMISSION_ADVICE = (
    "a node without a secret admits only its own user's processes, and only if they connect "
    "directly and share its TMPDIR or XDG_RUNTIME_DIR; run both as the same user, or give both "
    "the same MICROOS_SECRET (`microos keygen`)"
)

_PROCESS_KEY = os.urandom(KEY_SIZE)


class UserCredential:
    """The keys that only the processes of one user can read. `refresh` loads them.

    Args:
        runtime_directories: The private directories of the user, which are created if necessary.
        data_dir: A data directory, which is used only if it exists.
        entropy: Returns `n` random bytes.
        last_resort: The key to use if no directory can hold one.
    """

    def __init__(
        self,
        runtime_directories: Sequence[Path],
        data_dir: Path | None,
        entropy: Callable[[int], bytes],
        last_resort: bytes,
    ) -> None:
        self.runtime_directories = runtime_directories
        self.data_dir = data_dir
        self._entropy = entropy
        self._last_resort = last_resort
        self._keys: list[bytes] = []

    @classmethod
    def of_this_process(cls, data_dir: Path | None = None) -> UserCredential:
        """Return the credential that this process's user and environment lead to."""
        if data_dir is not None:
            data_dir = data_dir.absolute()
        return cls(runtime_directories(), data_dir, os.urandom, _PROCESS_KEY)

    @property
    def is_shared(self) -> bool:
        """Whether any key is in a file, where other processes can find it."""
        return bool(self._keys)

    def refresh(self) -> None:
        """Read the keys from their files, and generate those that are missing."""
        directories = [*self._private_directories(), *self._usable_data_dir()]
        stored = [*_stored_keys(directories, CREDENTIAL_FILE), *self._borrowed_keys()]
        newest_first = dict.fromkeys([*stored, *self._keys])
        self._keys = list(newest_first)[:KEYS_MAX]

    def nonce(self) -> bytes:
        """Return this side's contribution to a handshake, which makes old proofs useless."""
        return self._entropy(NONCE_SIZE)

    def prove(self, *message: object) -> bytes:
        """Return `PROOF_SIZE` bytes that show that a process of this user wrote `message`."""
        return b"".join(self._tags(message)).ljust(PROOF_SIZE, b"\0")

    def verify(self, proof: bytes, *message: object) -> bool:
        """Return whether `proof` was made for `message` with one of this process's keys."""
        offered = [proof[start : start + TAG_SIZE] for start in range(0, PROOF_SIZE, TAG_SIZE)]
        return any(
            hmac.compare_digest(own, theirs) for own in self._tags(message) for theirs in offered
        )

    def http_key(self) -> bytes:
        """Return the random key behind the HTTP API's token, which is unrelated to the others.

        It isn't cached, so that old and new workers still agree after its file has been deleted.
        """
        # The data directory comes first, because it outlasts a reboot and a private /tmp.
        directories = [*self._usable_data_dir(), *self._private_directories()]
        return next(_stored_keys(directories, HTTP_KEY_FILE), self._last_resort)

    def _tags(self, message: Sequence[object]) -> Iterator[bytes]:
        data = encode(message)
        for key in self._keys or [self._last_resort]:
            yield hmac.digest(key, data, "sha256")[:TAG_SIZE]

    def _private_directories(self) -> list[Path]:
        return [each for each in self.runtime_directories if make_private(each)]

    def _borrowed_keys(self) -> list[bytes]:
        """Let root join another user's application, without writing to its data directory."""
        directory = self.data_dir
        if os.geteuid() != ROOT or directory is None or is_own_data_dir(directory):
            return []
        if why_untrusted(directory):
            return []
        with suppress(OSError):
            if key := _private_key(directory / CREDENTIAL_FILE, _user_of(directory)):
                return [key]
        return []

    def _usable_data_dir(self) -> list[Path]:
        if self.data_dir is not None and is_own_data_dir(self.data_dir):
            return [self.data_dir]
        return []


def _stored_keys(directories: Sequence[Path], name: str) -> Iterator[bytes]:
    for directory in directories:
        # Any one directory is enough. If none is usable, the node logs it (`is_shared`).
        with suppress(OSError):
            key = _read_key(directory / name) or _create_key(directory / name)
            if key:
                yield key


def runtime_directories() -> list[Path]:
    """Return where the user's private directories belong, the most widely shared one first."""
    directories = [parent / f"microos-{os.geteuid()}" for parent in temporary_directories()]
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        directories.append(Path(runtime, "microos"))
    return [directory.absolute() for directory in directories]


def make_private(directory: Path) -> bool:
    """Create a directory if it is missing, and return whether only this user can access it."""
    with suppress(OSError):
        directory.mkdir(mode=0o700)
    return is_private(directory)


def is_private(directory: Path) -> bool:
    """Return whether a directory exists, and only this user can access it."""
    try:
        status = directory.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and _is_private_to(os.geteuid(), status)


def _is_private_to(user: int, status: os.stat_result) -> bool:
    return status.st_uid == user and not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def is_own_data_dir(directory: Path) -> bool:
    """Return whether this user may keep private files in a data directory."""
    # A container's volume often belongs to root. Root itself must keep out of other users'
    # directories, where it would replace the owner's key with one that the owner can't read.
    try:
        if os.geteuid() == ROOT:
            return _user_of(directory) == ROOT
        return directory.stat().st_uid in (os.geteuid(), ROOT)
    except OSError:
        return False


def was_own_data_dir(directory: Path) -> bool:
    """Return what `is_own_data_dir` did for the user who has run a node there, or True in doubt."""
    try:
        return directory.stat().st_uid in ((directory / "lock").lstat().st_uid, ROOT)
    except OSError:
        return True


def _user_of(directory: Path) -> int:
    """Return a data directory's owner or, if that is root, the user who has run a node in it."""
    owner = directory.stat().st_uid
    if owner == ROOT:
        with suppress(FileNotFoundError):
            return (directory / "lock").lstat().st_uid
    return owner


def _private_key(path: Path, user: int) -> bytes | None:
    """Return the key in a file, provided that it is complete and only `user` has access to it."""
    if not stat.S_ISREG(path.lstat().st_mode):
        return None
    # Check the open file, because the name may lead elsewhere by now.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        key = file.read(KEY_SIZE + 1)
        is_valid = _is_private_to(user, os.fstat(file.fileno())) and len(key) == KEY_SIZE
    return key if is_valid else None


def _read_key(path: Path) -> bytes | None:
    """Return the key in a file, or None if there is none.

    A file that another user could have written or read is deleted, as is one that a crash has
    truncated.
    """
    try:
        if key := _private_key(path, os.geteuid()):
            return key
    except FileNotFoundError:
        return None
    except PermissionError:
        pass  # The file is someone else's.
    path.unlink(missing_ok=True)
    return None


def _create_key(path: Path) -> bytes | None:
    """Store a new key unless another process does so first, and return the one that is stored."""
    draft = path.with_name(f"{path.name}.{os.urandom(8).hex()}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(os.urandom(KEY_SIZE))
        # Unlike a rename, a link never replaces a key that another process is already using.
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink()
    return _read_key(path)
