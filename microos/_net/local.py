"""The Unix socket on which a node accepts admin commands from the user it runs as.

    DATA_DIR/control.sock                        for a node with a data directory
    $XDG_RUNTIME_DIR/microos/LABEL-HOST:PORT     for other nodes, or a symlink to the above
    $TMPDIR/microos-UID/LABEL-HOST:PORT          if XDG_RUNTIME_DIR is unset or too long
    /tmp/microos-UID/LABEL-HOST:PORT             if TMPDIR is also unset or too long

LABEL is the hash of the cluster label. The last three directories are accessible only to their
owner, so the CLI can trust any sockets that it finds there. On Linux, `system.py` additionally
checks the peer's credentials.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from math import inf
from pathlib import Path

from microos._base.forks import close_in_children
from microos._base.hashing import label_hash
from microos._base.platform import SOCKET_PATH_MAX
from microos._base.types import DEFAULT_NODE
from microos._security.user_credential import is_private, make_private

NAME = "control.sock"

LONGEST_ENTRY = "01234567-[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535"
"""The longest file name of a socket whose node advertises an IP address."""

DEV_ADDRESS_FILE = Path(".microos", "address")
"""The file, relative to a project's directory, that holds the address of `microos dev`."""


class LocalSocket:
    """A node's Unix socket, whose files are removed by `close`.

    Args:
        address: The node's advertised address, which is unique in the cluster.

    Raises:
        OSError: If there is no writable directory that is private to this user.
    """

    def __init__(self, cluster: str, address: str, data_dir: str | Path | None) -> None:
        self._files: list[Path] = []
        entry = _entry(cluster, address)
        if data_dir is not None:
            path = Path(data_dir).absolute() / NAME
            # Binding fails if the path is too long or the file system doesn't support sockets.
            with suppress(OSError):
                self.socket = self._bind(path)
                self._link(entry, path)
                return
        self.socket = self._bind(private_directory(entry) / entry)

    def _bind(self, path: Path) -> socket.socket:
        path.unlink(missing_ok=True)  # Remove any stale socket left by a killed process.
        bound = socket.socket(socket.AF_UNIX)
        try:
            bound.bind(str(path))
            self._files.append(path)
            path.chmod(0o600)
            bound.listen()
            bound.setblocking(False)
        except BaseException:
            bound.close()
            raise
        close_in_children(bound, socket.socket.close)
        return bound

    def _link(self, entry: str, path: Path) -> None:
        """Add a symlink so that the CLI can find the socket without an explicit `--node` path."""
        with suppress(OSError):
            link = private_directory(entry) / entry
            link.unlink(missing_ok=True)
            link.symlink_to(path)
            self._files.append(link)

    def close(self) -> None:
        """Remove the socket file and its symlink. The listener closes the socket itself."""
        for path in self._files:
            with suppress(OSError):
                path.unlink()


def sockets(cluster: str, address: str = "") -> list[Path]:
    """Return the socket paths of the current user's nodes. Some of them may be stale.

    Args:
        address: The address of one node, as shown by `microos members`. By default, all nodes are
            listed, starting with the current project's `microos dev`, the node on the default port,
            and then any nodes whose data directory is inside the working directory.
    """
    if address:
        return [
            path
            for directory in _private_directories()
            if (path := directory / _entry(cluster, address)).exists()
        ]
    found = [
        path
        for directory in _private_directories()
        for path in directory.glob(_entry(cluster, "*"))
    ]
    port = DEFAULT_NODE[DEFAULT_NODE.index(":") :]
    dev = _entry(cluster, _dev_address())
    return sorted(
        found,
        key=lambda path: (path.name != dev, not path.name.endswith(port), _depth(path), path.name),
    )


def _dev_address() -> str:
    """Return the last address of `microos dev` in the project around the working directory."""
    with suppress(OSError):
        for directory in (Path.cwd(), *Path.cwd().parents):
            with suppress(OSError, ValueError):
                return (directory / DEV_ADDRESS_FILE).read_text()
    return ""


def _depth(path: Path) -> float:
    """Return how deeply a node's data directory is nested in the working directory.

    Returns infinity if the data directory is outside the working directory. Embedded nodes listen
    on random ports, so the data directory's location is the only way to tell which node belongs to
    the current project.
    """
    with suppress(OSError, ValueError):
        return len(path.readlink().resolve().relative_to(Path.cwd()).parts)
    return inf


def _entry(cluster: str, address: str) -> str:
    return f"{label_hash(cluster):08x}-{address}"


def private_directory(socket_name: str = "") -> Path:
    """Return the current user's private runtime directory, creating it if necessary.

    Args:
        socket_name: The name of a Unix socket that the directory's path must leave room for.
    """
    for directory in _candidates():
        if socket_name and not _fits(directory / socket_name):
            continue
        if make_private(directory):
            return directory
    raise PermissionError(
        f"{_candidates()[-1]} cannot be created, is accessible to other users, or leaves no room "
        "for a socket's name; remove it, or set XDG_RUNTIME_DIR to a private directory"
    )


def _private_directories() -> list[Path]:
    """Return the existing private directories, in order of preference."""
    return [directory for directory in _candidates() if is_private(directory)]


def _candidates() -> list[Path]:
    name = f"microos-{os.geteuid()}"
    found = [Path(runtime, "microos")] if (runtime := os.environ.get("XDG_RUNTIME_DIR")) else []
    found.append(Path(os.environ.get("TMPDIR") or "/tmp", name))
    if not _fits(found[-1] / LONGEST_ENTRY):  # On macOS, TMPDIR alone takes 49 bytes.
        found.append(Path("/tmp", name))
    return found


def _fits(socket_path: Path) -> bool:
    return len(os.fsencode(socket_path)) <= SOCKET_PATH_MAX
