"""Everything that differs between Linux and macOS. `tests/project/test_layout.py` keeps it here.

    Need                        Linux                        macOS
    durable writes              fdatasync, fsync             F_FULLFSYNC
    preallocation               posix_fallocate              none; the caller writes zeros
    noticing a remount          sysfs, or a tag in memory    none
    other processes             /proc/PID                    ps
    boot ID                     /proc/sys/kernel/random      sysctl kern.bootsessionuuid
    stalled connections         TCP_INFO                     none; TCP's own timeout applies
    user of a Unix socket       SO_PEERCRED                  none; file permissions apply
    private keys for OpenSSL    memfd_create                 a temporary file
    usable CPUs                 affinity, cgroup quota       all of them
    a journal of writes         O_APPEND, by mountinfo       none; workers send requests
    memory limit, tmpfs         cgroup v2, mountinfo         assumed to be absent
    dying with the parent       a signal from the kernel     a thread, which needs the GIL
    adopting orphans            PR_SET_CHILD_SUBREAPER       none; a daemon escapes
    forking an application      if it has no threads         never
    process titles              /proc/self/comm and mem      none; the arguments show the role
    noticing a hang             another process's CPU clock  only if it is suspended
    returning freed memory      malloc_trim                  none; the allocator does it

Wherever possible, a function checks for the interface rather than for the operating system. That
also covers sandboxes that lack part of Linux, and lets the tests run the fallbacks on Linux.

Source: proc(5), tcp(7) and unix(7) on Linux; fsync(2), fcntl(2) and ps(1) on macOS.

Threads: any.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import stat as file_modes
import struct
import sys
import termios
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from math import ceil, inf
from pathlib import Path
from typing import NamedTuple

IS_MACOS = sys.platform == "darwin"

PROC = Path("/proc")

ROOT = 0
"""The user ID of root."""

SOCKET_PATH_MAX = 103 if IS_MACOS else 107
"""The maximum length of a Unix socket's path, in bytes."""

MACOS_DESCRIPTORS_DEFAULT = 256
"""The default soft limit on open files."""

MACOS_DESCRIPTORS_MAX = 10_240
"""The highest soft limit that every release accepts."""

MONOTONIC_CLOCK = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The system clock behind `time.perf_counter`. Only macOS has `CLOCK_UPTIME_RAW`."""

TOOL_TIMEOUT = 10.0
"""Seconds to wait for `ps` or `sysctl`."""

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY, errno.ENOSYS)
"""The errors with which file systems reject an operation that they don't implement."""

_SIOCGIFADDR = 0xC0206921 if IS_MACOS else 0x8915
"""The ioctl that returns an interface's address in a `struct ifreq`."""

_PR_SET_CHILD_SUBREAPER = 36

_F_GET_RW_HINT = 1035
_F_SET_RW_HINT = 1036
_RWH_WRITE_LIFE_SHORT = struct.pack("Q", 2)

_TCP_INFO = struct.Struct("xxBB")
"""`tcpi_retransmits` and `tcpi_probes` of `struct tcp_info` (linux/tcp.h)."""

_TCP_TIMES = struct.Struct("B51xII")
"""Its `tcpi_state`, and `tcpi_last_data_recv` and `tcpi_last_ack_recv` in milliseconds."""

_TCP_CLOSE = 7
_TCP_CLOSE_WAIT = 8

_CREDENTIALS = struct.Struct("iII")
"""The PID, UID and GID in `struct ucred`."""

# Field numbers in /proc/PID/stat.
_STATE = 3
_PARENT = 4
_FLAGS = 9
_THREADS = 20
_START_TIME = 22
_SIZE = 23
_START_STACK = 28
_ARGUMENTS_START = 48
_ARGUMENTS_END = 49

_PF_FORKNOEXEC = 0x40
"""Linux's process flag for "forked but didn't exec" (linux/sched.h), which `ps` shows as 1."""

_P_EXEC = 0x4000
"""macOS's process flag for "called exec" (sys/proc.h)."""


# Files.


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Flush a file or directory to stable storage.

    Args:
        data_only: Whether metadata that isn't needed to read the file back may be skipped.
    """
    # On macOS, fsync leaves the data in the drive's volatile cache.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # After an I/O error, a second flush could succeed although the data is lost.
            if error.errno not in _UNSUPPORTED:
                raise
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def preallocate(descriptor: int, offset: int, size: int) -> bool:
    """Reserve disk space for part of a file, or return False if that isn't supported."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, offset, size)
            return True
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    return False


def write_at(descriptor: int, buffers: Sequence[memoryview], offset: int) -> int:
    """Write buffers at an offset, and return the number of bytes that were written."""
    if hasattr(os, "pwritev"):  # Python lacks it if it was built for a macOS older than 11.
        return os.pwritev(descriptor, buffers, offset)
    return os.pwrite(descriptor, b"".join(buffers), offset)


def mount_id(path: str) -> int:
    """Return a number that changes if a file's file system is mounted anew, or 0 if there is none.

    It is the inode of the sysfs directory that ext4, XFS or F2FS creates, except for a bind mount.
    """
    with suppress(OSError):
        device = os.stat(path).st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").readlink().name
        for kind in ("ext4", "xfs", "f2fs"):
            with suppress(FileNotFoundError):
                return os.stat(f"/sys/fs/{kind}/{name}").st_ino
    return 0


def tag_in_memory(descriptor: int) -> None:
    """Tag a file in a way that lasts no longer than the kernel's cache of its unsynced writes.

    The tag is a write lifetime hint (fcntl(2)), which Linux keeps with the cached inode and never
    stores. Unlike a mount ID, it is the same in every container.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, _F_SET_RW_HINT, _RWH_WRITE_LIFE_SHORT)


def has_lost_tag(path: str) -> bool:
    """Return whether a file lacks the tag of `tag_in_memory`, on a system that supports it."""
    if sys.platform == "linux":
        with open(path, "rb", buffering=0) as file, suppress(OSError):
            return fcntl.fcntl(file, _F_GET_RW_HINT, bytes(8)) != _RWH_WRITE_LIFE_SHORT
    return False


def _create_memory_file() -> int | None:
    """Return the descriptor of a new file that exists only in memory, if the system has those."""
    if hasattr(os, "memfd_create"):
        return int(os.memfd_create("microos"))  # macOS's type stubs don't know the result's type.
    # A Python that was built for old C libraries, like conda-forge's, lacks the wrapper.
    with suppress(ImportError, AttributeError, OSError):
        import ctypes  # Keeps the command line fast.

        close_on_exec = 1
        descriptor: int = ctypes.CDLL(None).memfd_create(b"microos", close_on_exec)
        return descriptor if descriptor >= 0 else None
    return None


@contextmanager
def private_file(data: bytes) -> Iterator[str]:
    """Write data to a temporary file, in memory if possible, and yield its path."""
    # A file in memory only has a path if there is /proc.
    descriptor = _create_memory_file() if (PROC / "self/fd").exists() else None
    if descriptor is not None:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            yield f"{PROC}/self/fd/{file.fileno()}"
    else:
        import tempfile  # Keeps the command line fast.

        with tempfile.NamedTemporaryFile() as named:  # Mode 0600, and deleted on exit.
            named.write(data)
            named.flush()
            yield named.name


def is_in_kubernetes() -> bool:
    return "KUBERNETES_SERVICE_HOST" in os.environ


def mount_point_of(path: Path) -> Path:
    """Return the nearest mount point at or above an absolute path, without following symlinks."""
    candidates = (path, *path.parents)
    try:
        lines = (PROC / "self/mounts").read_bytes().splitlines()
    except OSError:
        return next(filter(os.path.ismount, candidates))
    # On Linux, `ismount` misses bind mounts, and accepts Btrfs subvolumes, which anyone can create.
    escaped = [line.split(b" ")[1] for line in lines]
    # The kernel writes spaces and the like as octal escapes.
    mounted = {each.decode("unicode_escape").encode("latin-1") for each in escaped}
    return next((each for each in candidates if bytes(each) in mounted), Path("/"))


def is_on_container_layer(path: Path) -> bool:
    """Return whether a path is on a container's own file system, rather than on a volume."""
    try:
        mounts = [line.split(b" ") for line in (PROC / "self/mounts").read_bytes().splitlines()]
    except OSError:
        return False
    kinds = {mount_point: kind for _, mount_point, kind, *_ in mounts}
    is_layered = kinds.get(b"/") in (b"overlay", b"aufs", b"fuse.fuse-overlayfs")
    return is_layered and mount_point_of(path.resolve()) == Path("/")


def temporary_directories() -> list[Path]:
    """Return the temporary directories in which this user's processes can expect to meet."""
    own = Path(os.environ.get("TMPDIR") or "/tmp")
    # macOS sets TMPDIR for a login session, but not for cron or sudo.
    return [Path("/tmp"), own] if IS_MACOS else [own]


def raise_descriptor_limit() -> None:
    """Raise macOS's default limit on open files, which a small cluster can exhaust."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if IS_MACOS and soft == MACOS_DESCRIPTORS_DEFAULT:
        ceiling = MACOS_DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else hard
        with suppress(OSError, ValueError):  # The health checks report a limit that is too low.
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(ceiling, MACOS_DESCRIPTORS_MAX), hard))


# Sockets.


def missing_selector() -> str:
    """Return the name of the system call wrapper that trio needs, if it has been removed."""
    if hasattr(select, "epoll") or hasattr(select, "kqueue"):
        return ""
    return "select.kqueue" if IS_MACOS else "select.epoll"


@contextmanager
def socket_path(path: Path) -> Iterator[str]:
    """Yield an address for the Unix socket at `path`. With /proc, its directory may be any length.

    Raises:
        OSError: If the directory is inaccessible.
    """
    if len(bytes(path)) <= SOCKET_PATH_MAX or not (PROC / "self/fd").exists():
        yield str(path)
        return
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"{PROC}/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def try_socket_option(sock: socket.socket, level: int, option: int, value: int | bytes) -> bool:
    """Set an option that the socket can work without, and return whether it was accepted.

    Among other cases, macOS rejects every option once the peer has reset the connection.
    """
    try:
        sock.setsockopt(level, option, value)
    except OSError as error:
        if error.errno is None:
            raise  # A signal handler raised this, for example as a `TimeoutError`.
        return False
    return True


def grow_receive_buffer(sock: socket.socket, size: int) -> None:
    """Enlarge a socket's receive buffer toward `size` bytes, as far as the system allows."""
    # Linux caps the size silently, whereas macOS rejects one that exceeds its limit.
    while size >= 1 << 16:
        if try_socket_option(sock, socket.SOL_SOCKET, socket.SO_RCVBUF, size):
            return
        size //= 2


def datagram_pair(size: int) -> tuple[socket.socket, socket.socket]:
    """Return a receiver and a sender, for messages of up to `size` bytes if the system allows."""
    receiver, sender = socket.socketpair(type=socket.SOCK_DGRAM)
    try_socket_option(sender, socket.SOL_SOCKET, socket.SO_SNDBUF, size)
    try_socket_option(receiver, socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * size)
    return receiver, sender


def access_mode(descriptor: int) -> int:
    """Return whether a file is open with `O_RDONLY`, `O_WRONLY` or `O_RDWR`."""
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE


def always_append(descriptor: int) -> None:
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def unacknowledged_attempts(sock: socket.socket) -> int:
    """Return a connection's consecutive retransmissions or window probes, or 0 if unknown."""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):  # Its layout is specific to Linux.
        with suppress(OSError):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return int(max(_TCP_INFO.unpack(info)))
    return 0


def tcp_silence(sock: socket.socket) -> tuple[float, float | None]:
    """Return the seconds since a connection last received data, and since its peer closed it.

    The first is 0 if it is unknown, and the second is None if it is unknown or hasn't happened.
    """
    if sys.platform != "linux":
        return 0.0, None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_TIMES.size)
        state, data_age, acknowledgment_age = _TCP_TIMES.unpack(info)
    except OSError, struct.error:  # It is a Unix socket, or closed, or the kernel is emulated.
        return 0.0, None
    if state == _TCP_CLOSE_WAIT:  # The peer's FIN was its last acknowledgment.
        return data_age / 1000, acknowledgment_age / 1000
    return data_age / 1000, (0.0 if state == _TCP_CLOSE else None)  # A reset leaves no time.


def peer_user_id(sock: socket.socket) -> int | None:
    """Return the user at the other end of a Unix socket, or None if the system doesn't tell."""
    if hasattr(socket, "SO_PEERCRED"):
        with suppress(OSError):
            packed = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            _, user_id, _ = _CREDENTIALS.unpack(packed)
            return int(user_id)
    return None


def is_dead_socket(path: Path) -> bool:
    """Return whether a Unix socket's file has outlived its process."""
    # Only ECONNREFUSED means that nobody has the socket open. Test with a datagram socket, so that
    # a live listener causes another error instead of getting a connection to accept.
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock, socket_path(path) as short:
            sock.connect(short)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def peer_process_id(sock: socket.socket) -> int | None:
    """Return the process at the other end of a Unix socket, or None if the system doesn't tell."""
    with suppress(OSError):
        if hasattr(socket, "SO_PEERCRED"):
            packed = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            pid, _, _ = _CREDENTIALS.unpack(packed)
            return int(pid)
        return sock.getsockopt(0, 2)  # SOL_LOCAL and LOCAL_PEERPID, on macOS.
    return None


def interface_addresses() -> list[str]:
    """Return the primary IPv4 address of each network interface."""
    addresses = []
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, name in socket.if_nameindex():
            with suppress(OSError):
                request = fcntl.ioctl(sock, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))
                # The address follows the 16-byte name, the address family and the port.
                addresses.append(socket.inet_ntoa(request[20:24]))
    return addresses


# This machine and this process.


def boot_id() -> str:
    """Return an ID that changes whenever this machine boots, or "" if there is none."""
    try:
        return (PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return _boot_session()


@cache
def _boot_session() -> str:
    return _run_tool("sysctl", "-n", "kern.bootsessionuuid").strip()


def clock_id() -> str:
    """Return an ID that processes share if `time.perf_counter` reads the same in them."""
    return " ".join([boot_id(), *_read_proc("self", "timens_offsets").split()])


def has_network_namespaces() -> bool:
    return os.path.lexists(PROC / "self/ns/net")


def network_id() -> str:
    """Return an ID that processes share if they use the same loopback interface."""
    try:
        return f"{boot_id()} {(PROC / 'self/ns/net').readlink()}"
    except OSError:
        # A Mac's host name is the last resort, because it changes with the Wi-Fi network.
        return _boot_session() or os.uname().nodename


def pid_namespace() -> str:
    """Return an ID that processes share if a PID means the same to them."""
    try:
        return f"{boot_id()} {(PROC / 'self/ns/pid').readlink()}"
    except OSError:
        return boot_id()


def resident_memory() -> int:
    """Return the resident set size in bytes or, without /proc, its peak."""
    try:
        # A child process calls this after every task, and `pathlib` would triple the cost.
        with open(f"{PROC}/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[1]) * resource.getpagesize()
    except OSError:
        unit = 1 if IS_MACOS else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def address_space_limit() -> float:
    """Return how many bytes this process may map, as `ulimit -v` limits them."""
    soft, _ = resource.getrlimit(resource.RLIMIT_AS)
    return inf if soft == resource.RLIM_INFINITY else soft


def available_cpus() -> int:
    """Return the number of CPUs that this process can use, which a container may limit."""
    count = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        count = len(os.sched_getaffinity(0))
    with suppress(OSError, ValueError):  # The quota is `max` if there is none.
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_bytes().split()
        count = min(count, ceil(int(quota) / int(period)))
    return count


def die_with_parent(lifeline: int) -> None:
    """Kill this process's group once the other end of a socket is closed, even by a crash.

    Args:
        lifeline: The socket's file descriptor. Nothing may ever be sent on it.
    """
    os.set_inheritable(lifeline, False)
    if hasattr(fcntl, "F_SETSIG"):
        # The kernel then sends the signal itself, which works even while C code holds the GIL.
        with suppress(OSError):
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, fcntl.fcntl(lifeline, fcntl.F_GETFL) | os.O_ASYNC)

    # This also covers a parent that has died before now.
    def watch() -> None:
        poll = select.poll()
        poll.register(lifeline, select.POLLIN)
        poll.poll()
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=watch, name="microos-lifeline", daemon=True).start()


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent exits, where that is possible."""
    if _has_proc():
        with suppress(ImportError, AttributeError, OSError):
            import ctypes  # Keeps the command line fast.

            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def working_directory() -> str:
    """Return the working directory, or "" if it has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""


def initial_environment() -> dict[str, str]:
    """Return the variables that this program was started with, or else the current ones."""
    try:
        entries = os.fsdecode((PROC / "self/environ").read_bytes()).split("\0")
    except OSError:
        entries = []
    # A library such as setproctitle overwrites them with the title, followed by padding.
    if not entries or not all(entry.find("=") > 0 for entry in entries[:-1]):
        return dict(os.environ)
    return dict(entry.split("=", 1) for entry in entries[:-1])


def set_process_title(role: str, application: str) -> None:
    """Make `ps` show `microos-ROLE APPLICATION`, and `top` show `ROLE:APPLICATION`.

    The title overwrites the original arguments, of which Python has its own copy. It never extends
    into the environment that follows them, so /proc/PID/environ stays intact.
    """
    stat = _stat("self")
    if _ARGUMENTS_END not in stat:
        return
    start = int(stat[_ARGUMENTS_START])
    size = int(stat[_ARGUMENTS_END]) - start
    title = os.fsencode(f"microos-{role} {application}")
    with suppress(OSError):
        # Linux keeps 15 bytes of this name, so there is no room for a prefix such as `django.`.
        (PROC / "self/comm").write_bytes(os.fsencode(f"{role}:{application.rpartition('.')[2]}"))
        with open(PROC / "self/mem", "r+b", buffering=0) as memory:
            os.pwrite(memory.fileno(), title[: size - 1].ljust(size, b"\0"), start)


def can_fork_application() -> bool:
    """Return whether we can tell if a fork is safe. macOS's own libraries crash after one."""
    return _has_proc()


def stateful_descriptors() -> dict[int, str]:
    """Name the open connections and files, apart from those that forks can share, such as logs."""
    found = {}
    for link in PROC.glob("self/fd/*"):
        with suppress(OSError):  # The listing includes the descriptor that it was read through.
            if _is_stateful(int(link.name)):
                found[int(link.name)] = str(link.readlink())
    return found


def inherited_descriptors() -> set[int]:
    """Return the `stateful_descriptors` that this process was started with, as far as we can tell.

    Being inheritable isn't enough, because a C library's own sockets may be too.
    """
    parents = open_files(os.getppid()) or set()
    return {
        descriptor
        for descriptor, name in stateful_descriptors().items()
        if descriptor <= 2 or (name in parents and os.get_inheritable(descriptor))
    }


def _is_stateful(descriptor: int) -> bool:
    """Return whether two processes that share a descriptor would disturb each other."""
    mode = os.fstat(descriptor).st_mode
    if file_modes.S_ISSOCK(mode):
        was_blocking = os.get_blocking(descriptor)
        with socket.socket(fileno=os.dup(descriptor)) as copy:
            os.set_blocking(descriptor, was_blocking)  # `socket()` may have made it non-blocking.
            return copy.type != socket.SOCK_DGRAM  # syslog and StatsD only send.
    # Readers would take each other's data. Logs, devices and directories can be shared.
    is_output = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
    return not (is_output or file_modes.S_ISCHR(mode) or file_modes.S_ISDIR(mode))


def leave_terminal() -> None:
    """Give up the controlling terminal, if there is one, without starting a new session.

    A terminal suspends a background process group that reads from it, as a password prompt does.
    """
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        fcntl.ioctl(terminal, termios.TIOCNOTTY)


def is_blocked_in_main_thread(signal_number: int) -> bool:
    """Return whether the main thread is known to block a signal."""
    for line in _read_proc(os.getpid(), "status").splitlines():
        if line.startswith("SigBlk:"):
            return bool(int(line.split()[1], 16) >> (signal_number - 1) & 1)
    return False


def open_descriptors() -> int | None:
    """Return the number of open file descriptors, or None if it is unknown."""
    for directory in (PROC / "self/fd", "/dev/fd"):
        with suppress(OSError):
            return len(os.listdir(directory))
    return None


class ProcessUsage(NamedTuple):
    """The statistics of this process that only /proc provides."""

    started_at: float
    """The start time, as Unix time."""
    threads: int
    virtual_memory: int


def process_usage() -> ProcessUsage | None:
    """Return this process's statistics, or None without /proc."""
    try:
        lines = (PROC / "stat").read_bytes().splitlines()
    except OSError:
        return None
    if not (stat := _stat("self")):
        return None
    booted = next((float(line.split()[1]) for line in lines if line.startswith(b"btime")), 0.0)
    return ProcessUsage(booted + _start_time(stat), int(stat[_THREADS]), int(stat[_SIZE]))


def other_threads() -> list[str]:
    """Return the system's names for this process's other threads, or nothing without /proc."""
    names = []
    for thread in PROC.glob("self/task/*"):
        if thread.name != os.path.basename(os.path.realpath(PROC / "thread-self")):
            with suppress(OSError):  # It has exited.
                names.append(os.fsdecode((thread / "comm").read_bytes()).strip())
    return names


# Other processes.


class ProcessInfo(NamedTuple):
    """What the operating system reveals about a process."""

    pid: int
    parent_pid: int
    is_zombie: bool
    is_forked: bool
    """Whether the process was forked and hasn't called exec since."""
    started_at: float
    """The start time in seconds. It tells apart processes that have had the same PID."""
    command_line: str
    stack_address: str = ""
    """Where the stack starts, which a fork preserves and exec randomizes. Empty if unknown."""


def process_info(pid: int) -> ProcessInfo | None:
    """Describe a process, or return None if it has exited or can't be inspected."""
    if not _has_proc():
        return next(_list_processes("-p", str(pid)), None)
    if not (stat := _stat(pid)):
        return None
    return ProcessInfo(
        pid,
        int(stat[_PARENT]),
        is_zombie=stat[_STATE] == "Z",
        is_forked=bool(int(stat[_FLAGS]) & _PF_FORKNOEXEC),
        started_at=_start_time(stat),
        command_line=_read_proc(pid, "cmdline"),
        stack_address=stat[_START_STACK],
    )


def is_running(pid: int) -> bool:
    """Return whether a process has yet to exit."""
    if (process := process_info(pid)) is not None:
        return not process.is_zombie
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)  # /proc may hide other users' processes.
    return True


def cpu_time_if_asleep(pid: int) -> int | None:
    """Return a process's CPU time in nanoseconds, provided that it is asleep or suspended.

    Returns:
        None if one of its threads is running, is waiting for a CPU or a disk, or can't be seen.
    """
    if not _has_proc():
        is_suspended = _run_tool("ps", "-p", str(pid), "-ostate=").strip().startswith("T")
        return 0 if is_suspended else None
    with suppress(OSError):
        threads = os.listdir(PROC / f"{pid}/task")
        if all(_stat(f"{pid}/task/{each}").get(_STATE) in ("S", "T") for each in threads):
            cpu_clock = (~pid << 3) | 2  # This is what clock_getcpuclockid(3) returns.
            return time.clock_gettime_ns(cpu_clock)
    return None


def open_files(pid: int) -> set[str] | None:
    """Return a name for each file and socket that a process has open, or None if that is hidden."""
    names = set()
    try:
        for descriptor in (PROC / f"{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                names.add(os.readlink(descriptor))
    except OSError:
        return None
    return names


def socket_name(descriptor: int) -> str:
    """Return what `open_files` calls one of this process's sockets."""
    return f"socket:[{os.fstat(descriptor).st_ino}]"


def child_processes(pid: int) -> list[ProcessInfo]:
    """Describe the children of a process."""
    if not _has_proc():
        return [each for each in _list_processes("-A") if each.parent_pid == pid]
    try:
        threads = os.listdir(PROC / f"{pid}/task")
    except OSError:
        return []  # The process has exited.
    children = []
    for thread in threads:  # Linux lists each thread's children apart.
        for child_pid in _read_proc(pid, f"task/{thread}/children").split():
            child = process_info(int(child_pid))
            if child is not None:
                children.append(child)
    return children


def descendants(pid: int) -> list[int]:
    """Return the IDs of all processes below a process, with parents before their children."""
    if _has_proc():
        stats = {int(name): _stat(name) for name in os.listdir(PROC) if name.isdigit()}
        parents = {each: int(stat[_PARENT]) for each, stat in stats.items() if stat}
    else:
        parents = {each.pid: each.parent_pid for each in _list_processes("-A")}
    found = [pid]
    for ancestor in found:
        found += [each for each, parent in parents.items() if parent == ancestor]
    return found[1:]


def _has_proc() -> bool:
    return hasattr(time, "CLOCK_BOOTTIME") and (PROC / "self/stat").exists()


def _read_proc(pid: int | str, name: str) -> str:
    try:
        return os.fsdecode((PROC / str(pid) / name).read_bytes())
    except OSError:
        return ""


def _stat(pid: int | str) -> dict[int, str]:
    """Return the fields of /proc/PID/stat by number, or an empty dict if the process is gone."""
    # The command name is in parentheses and may contain spaces.
    _, _, after_name = _read_proc(pid, "stat").rpartition(")")
    return dict(enumerate(after_name.split(), start=_STATE))


def process_age(pid: int) -> float | None:
    """Return the seconds since a process was started, or None if it can't be seen."""
    process = process_info(pid)
    if process is None:
        return None
    if sys.platform == "linux" and _has_proc():
        return time.clock_gettime(time.CLOCK_BOOTTIME) - process.started_at
    return time.time() - process.started_at


def _start_time(stat: dict[int, str]) -> float:
    return int(stat[_START_TIME]) / os.sysconf("SC_CLK_TCK")


def _list_processes(*selection: str) -> Iterator[ProcessInfo]:
    """Describe processes with `ps`, which unlike psutil also tells whether they called exec."""
    columns = ("pid", "ppid", "state", "flags", "lstart", "command")
    output = _run_tool("ps", "-ww", *selection, *(f"-o{name}=" for name in columns))
    for line in output.splitlines():
        with suppress(ValueError):
            yield _parse_ps_line(line)


def _parse_ps_line(line: str) -> ProcessInfo:
    """Parse a line such as `71 1 S 4004 Mon Jan 5 10:00:00 2026 python app.py`."""
    pid, parent_pid, state, flags, *rest = line.split()
    _weekday, month, day, clock, year, *command = rest
    if IS_MACOS:
        is_forked = not int(flags, 16) & _P_EXEC
    else:
        is_forked = bool(int(flags) & 1)  # See `_PF_FORKNOEXEC`.
    return ProcessInfo(
        int(pid),
        int(parent_pid),
        is_zombie=state.startswith("Z"),
        is_forked=is_forked,
        started_at=_parse_start_time(year, month, day, clock),
        command_line=" ".join(command),
    )


def _parse_start_time(year: str, month: str, day: str, clock: str) -> float:
    """Convert the parts of a date in UTC to Unix time."""
    from calendar import timegm  # Keeps the command line fast.

    # `strptime` would expect the month's name in the application's locale.
    month_number = "JanFebMarAprMayJunJulAugSepOctNovDec".index(month) // 3 + 1
    hour, minute, second = map(int, clock.split(":"))
    return timegm((int(year), month_number, int(day), hour, minute, second))


def is_in_memory(path: Path) -> bool:
    """Return whether a path is known to be on a file system that has no disk."""
    return file_system_of(path) in (b"tmpfs", b"ramfs")


def file_system_of(path: Path) -> bytes:
    """Return Linux's name for the type of a directory's file system, or nothing if unknown."""
    with suppress(OSError):
        device = path.stat().st_dev
        number = b"%d:%d" % (os.major(device), os.minor(device))
        for mount in Path("/proc/self/mountinfo").read_bytes().splitlines():
            if mount.split()[2] == number:
                return mount.partition(b" - ")[2].partition(b" ")[0]
    return b""


def spare_memory() -> float:
    """Return the bytes that are left under the container's memory limit, or `inf` if unknown."""
    try:
        limit = int(Path("/sys/fs/cgroup/memory.max").read_bytes())
        lines = Path("/sys/fs/cgroup/memory.stat").read_bytes().splitlines()
        usage = {name: int(size) for name, size in map(bytes.split, lines)}
        return limit - usage[b"anon"] - usage[b"shmem"]  # The page cache can be reclaimed.
    except OSError, ValueError, KeyError:  # Without a limit, the file says "max".
        return float("inf")


def release_free_memory() -> None:
    """Return the heap's free pages to the operating system, after a large temporary allocation.

    glibc otherwise keeps every page that lies below a live object.
    """
    with suppress(ImportError, AttributeError, OSError):
        import ctypes  # Keeps the command line fast.

        ctypes.CDLL(None).malloc_trim(0)


def _run_tool(*command: str) -> str:
    """Return the output of a system tool, or "" if it can't be run."""
    import subprocess  # Keeps the command line fast.

    try:
        ended = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={"PATH": "/bin:/usr/bin:/sbin:/usr/sbin", "LC_ALL": "C", "TZ": "UTC"},
            timeout=TOOL_TIMEOUT,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return os.fsdecode(ended.stdout)
