"""The Unix socket on which a node accepts admin commands from the user it runs as.

    DATA_DIR/control.sock                        for a node with a data directory
    $XDG_RUNTIME_DIR/microos/LABEL-HOST:PORT     for other nodes, or a symlink to the above
    $TMPDIR/microos-UID/LABEL-HOST:PORT          if XDG_RUNTIME_DIR is unset or too long
    /tmp/microos-UID/LABEL-HOST:PORT             if TMPDIR is also unset or too long

If the data directory can't hold a socket, `control.sock` is a symlink to one of the others. Beside
each of those, the file `project-LABEL-HOST:PORT` names the project that the node was started
in, which is how a command that names no node finds the one that it means.

LABEL is the hash of the cluster label. The last three directories are accessible only to their
owner, so the CLI can trust any sockets that it finds there. On Linux, `system.py` additionally
checks the peer's credentials.
"""

import fcntl
import os
import re
import socket
from contextlib import suppress
from pathlib import Path

from microos._base.encoding.hashing import label_hash
from microos._base.process.forks import close_in_children
from microos._base.process.platform import (
    SOCKET_PATH_MAX,
    is_dead_socket,
    peer_process_id,
    socket_path,
)
from microos._base.process.test_runs import current_test_run
from microos._base.security.paths import why_untrusted
from microos._base.security.user_credential import is_private, make_private
from microos._base.types import DEFAULT_CLUSTER, DEFAULT_NODE

NAME = "control.sock"

WORKERS_DIRECTORY = "workers"
"""Where the processes that share a data directory register (`_hosting/workers/siblings.py`)."""

PROJECT_FILES = ("microos.toml", "pyproject.toml", "manage.py")
"""The files that mark the root of a project."""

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
        _remove_abandoned()
        self.socket = self._listen(entry, data_dir)
        with suppress(OSError):
            note = private_directory(entry) / f"project-{entry}"
            note.unlink(missing_ok=True)  # A killed node of another project may have left it.
            if not current_test_run():  # A command must not mistake this node for the application.
                self._files.append(note)
                note.write_bytes(bytes(_project_of(Path.cwd())))

    def _listen(self, entry: str, data_dir: str | Path | None) -> socket.socket:
        if data_dir is None:
            return self._bind(private_directory(entry) / entry)
        path = Path(data_dir).absolute() / NAME
        try:
            bound = self._bind(path)
        except OSError:  # The path is too long, or the file system doesn't support sockets.
            private = private_directory(entry) / entry
            bound = self._bind(private)
            with suppress(OSError):
                self._link(path, private)
        else:
            with suppress(OSError):
                self._link(private_directory(entry) / entry, path)
        return bound

    def _bind(self, path: Path) -> socket.socket:
        path.unlink(missing_ok=True)  # Remove any stale socket left by a killed process.
        bound = socket.socket(socket.AF_UNIX)
        try:
            with socket_path(path) as reachable:
                bound.bind(reachable)
            self._files.append(path)
            path.chmod(0o600)
            bound.listen()
            bound.setblocking(False)
        except BaseException:
            bound.close()
            raise
        close_in_children(bound, socket.socket.close)
        return bound

    def _link(self, link: Path, target: Path) -> None:
        link.unlink(missing_ok=True)
        link.symlink_to(target)
        self._files.append(link)

    def close(self) -> None:
        """Remove the files. The listener closes the socket itself."""
        for path in self._files:
            with suppress(OSError):
                path.unlink()


def _remove_abandoned() -> None:
    """Remove the files of killed nodes. With a random port, no successor ever replaces them."""
    for directory in _private_directories():
        for path in directory.glob("[0-9a-f]" * 8 + "-*"):
            with suppress(OSError):
                if is_dead_socket(_behind_symlink(path)) or not path.exists():
                    path.unlink()
                    path.with_name(f"project-{path.name}").unlink()


def sockets(cluster: str, address: str = "") -> list[Path]:
    """Return the socket paths of the current user's nodes. Some of them may be stale.

    Args:
        address: The address of one node, as shown by `microos members`. By default, all nodes are
            listed.
    """
    paths = []
    for directory in _private_directories():
        if address:
            path = directory / _entry(cluster, address)
            if path.exists():
                paths.append(path)
        else:
            paths += sorted(directory.glob(_entry(cluster, "*")))
    return paths


def nearby_sockets(cluster: str) -> list[Path]:
    """Return the sockets to try if nothing names a node, best first.

    These are the nodes of the project around the working directory, and the one on the default
    port. Any other node belongs to another project, unless a label was chosen that names it.
    """
    project = None
    with suppress(OSError):
        project = _project_of(Path.cwd())
    dev_entry = _entry(cluster, _dev_address())
    default_port = DEFAULT_NODE[DEFAULT_NODE.index(":") :]

    def clues(path: Path) -> tuple[bool, bool, bool]:
        """Return the signs that a socket is the right one, strongest first."""
        is_dev_server = path.name == dev_entry
        is_in_project = project in _projects_of(path)
        has_default_port = path.name.endswith(default_port)
        return is_dev_server, is_in_project, has_default_port

    candidates = sockets(cluster)
    if cluster == DEFAULT_CLUSTER:
        candidates = [path for path in candidates if any(clues(path))]
    return sorted(candidates, key=clues, reverse=True)


def socket_in(directory: Path) -> Path:
    """Return a path by which to connect to the socket of a data directory."""
    return _behind_symlink(directory / NAME)


def _behind_symlink(path: Path) -> Path:
    # The symlink's own path may be too long for a socket address.
    with suppress(OSError):
        return path.readlink()
    return path


def listener_pid(path: Path) -> int | None:
    """Return the process that listens on a socket, 0 if it is unknown, or None if none does."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(1.0)
        with socket_path(_behind_symlink(path)) as reachable:
            sock.connect(reachable)
        return peer_process_id(sock) or 0
    return None


def process_record_files(directory: Path) -> list[Path]:
    """Return the process records in a data directory, but none of the user's own files."""
    files = (directory / WORKERS_DIRECTORY).iterdir()
    return sorted(path for path in files if re.fullmatch(r"\d+-[0-9a-f]{16}", path.name))


def has_workers(directory: Path) -> bool:
    """Return whether a worker is using a data directory, and will therefore start an agent."""
    with suppress(OSError):
        for path in process_record_files(directory):
            with suppress(FileNotFoundError), path.open("rb") as record:
                try:
                    fcntl.flock(record, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return True
    return False


def is_project(directory: Path) -> bool:
    """Return whether a directory is the root of a project."""
    return any(os.path.exists(directory / name) for name in PROJECT_FILES)


def _project_of(directory: Path) -> Path:
    return next(filter(is_project, (directory, *directory.parents)), directory)


def _projects_of(entry: Path) -> list[Path]:
    """Return the project that a node was started in, and the one that holds its data directory."""
    projects = []
    with suppress(OSError):
        note = entry.with_name(f"project-{entry.name}").read_bytes()
        projects.append(Path(os.fsdecode(note)))
        # This raises unless the entry is a symlink into a data directory.
        data_dir = entry.readlink().resolve().parent
        projects.append(_project_of(data_dir.parent))
    return projects


def _dev_address() -> str:
    """Return the last address of `microos dev` in the project around the working directory."""
    with suppress(OSError):
        for directory in (Path.cwd(), *Path.cwd().parents):
            with suppress(OSError, ValueError):
                file = directory / DEV_ADDRESS_FILE
                if file.is_file() and not why_untrusted(file):
                    return file.read_text()
    return ""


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
    directories = []
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        directories.append(Path(runtime, "microos"))
    temporary = Path(os.environ.get("TMPDIR") or "/tmp", name)
    directories.append(temporary)
    if not _fits(temporary / LONGEST_ENTRY):  # On macOS, TMPDIR alone takes 49 bytes.
        directories.append(Path("/tmp", name))
    return directories


def _fits(path: Path) -> bool:
    return len(os.fsencode(path)) <= SOCKET_PATH_MAX
