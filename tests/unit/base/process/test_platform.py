"""The macOS side of `_base/process/platform.py`, driven by the responses that macOS documents."""

import errno
import fcntl
import os
import resource
import socket
import subprocess
from pathlib import Path

import pytest

from microos._base.process import platform
from microos._base.types import Address
from microos._kernel.net.system import SystemNetwork


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (0, ["full"]),
        (errno.ENOTSUP, ["full", "fsync"]),  # SMB
        (errno.EINVAL, ["full", "fsync"]),  # WebDAV
        (errno.ENOTTY, ["full", "fsync"]),  # ZFS
        (errno.EIO, ["full", "raised"]),
        (errno.ENOSPC, ["full", "raised"]),
    ],
)
def test_a_full_sync_is_replaced_only_if_it_is_unsupported(
    monkeypatch: pytest.MonkeyPatch, failure: int, expected: list[str]
) -> None:
    steps = []

    def control_file(descriptor: int, command: int) -> None:
        assert (descriptor, command) == (7, 51)
        steps.append("full")
        if failure:
            raise OSError(failure, "injected")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control_file)
    monkeypatch.setattr(os, "fsync", lambda descriptor: steps.append("fsync"))
    monkeypatch.delattr(os, "fdatasync", raising=False)

    try:
        platform.sync_file(7, data_only=True)
    except OSError:
        steps.append("raised")

    assert steps == expected


async def test_sockets_work_if_every_option_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(*option: object) -> None:
        raise OSError(errno.EINVAL, "injected")

    monkeypatch.setattr(socket.socket, "setsockopt", reject)
    network, anywhere = SystemNetwork(), Address("127.0.0.1", 0)

    udp, listener = await network.udp(anywhere), await network.listen(anywhere)
    ours, theirs = await network.dial(listener.address), await listener.accept()
    udp.send(b"datagram", udp.address)
    await ours.send_all(b"stream")

    assert await udp.receive() == [(b"datagram", udp.address)]
    assert await theirs.receive_some(10) == b"stream"
    for close in (ours.abort, theirs.abort, listener.close, udp.close):
        close()
    assert ours.fileno() == -1


@pytest.mark.parametrize(
    ("before", "after"),
    [((256, resource.RLIM_INFINITY), 10_240), ((256, 1000), 1000), ((500, 1000), 500)],
)
def test_only_the_default_descriptor_limit_is_raised(
    monkeypatch: pytest.MonkeyPatch, before: tuple[int, int], after: int
) -> None:
    limits = [before]
    monkeypatch.setattr(platform, "IS_MACOS", True)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: before)
    monkeypatch.setattr(resource, "setrlimit", lambda kind, new: limits.append(new))

    platform.raise_descriptor_limit()

    assert limits[-1] == (after, before[1])


def test_the_output_of_the_macos_ps_is_understood(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    output = (
        "  700     1 Ss     4006 Thu Jan  1 00:01:00 1970     python shop.py\n"
        "  701   700 S+        6 Sun Feb  1 00:00:00 1970     python shop.py\n"
        "  702   700 Z+     6006 Thu Jan  1 00:01:02 1970     <defunct>\n"
    )
    monkeypatch.setattr(platform, "IS_MACOS", True)
    monkeypatch.setattr(platform, "PROC", tmp_path)
    monkeypatch.setattr(platform, "_run_tool", lambda *command: output)

    assert platform.child_processes(700) == [
        platform.ProcessInfo(701, 700, False, True, 31 * 86_400, "python shop.py"),
        platform.ProcessInfo(702, 700, True, False, 62, "<defunct>"),
    ]


@pytest.mark.parametrize("source", ["native", "ps"])
def test_a_child_process_is_found(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str
) -> None:
    if source == "ps":
        monkeypatch.setattr(platform, "PROC", tmp_path)
        if not platform._run_tool("ps", "-A"):
            pytest.skip("ps isn't installed")

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as cat:
        (child,) = [each for each in platform.child_processes(os.getpid()) if each.pid == cat.pid]

    assert (child.is_forked, child.is_zombie) == (False, False)
    assert platform.process_info(cat.pid) is None
    assert platform.resident_memory() > 10 << 20  # In bytes, not KiB.
