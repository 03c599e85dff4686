"""Decides whether a file or directory may determine what this process runs, or whom it trusts.

Requiring that we own it, as git does, would break containers and deployments, where files often
belong to the host's user or to a deploy user. Somebody has given that user the place, however.
What we reject is a place that anyone could have taken, such as a name in /tmp. Linux applies the
same rule to symlinks (`fs.protected_symlinks`).
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from microos._base.process import platform

SYMLINKS_MAX = 40
"""The number of symlinks in a path beyond which the kernel won't open it either."""


def why_untrusted(path: Path) -> str:
    """Return how another user could have planted a path, with the remedy, or an empty string.

    This covers the directories and symlinks that lead to it and, if it is a directory that anyone
    can write to, its entries. Whoever opens a missing or inaccessible path gets the usual error.
    """
    problem = _check_route(path)
    if problem:
        return problem

    entries = []
    with suppress(OSError):
        if _is_world_writable(path.stat()):
            entries = sorted(path.iterdir())
    return next(filter(None, map(_check_route, entries)), "")


def _check_route(path: Path) -> str:
    """Return how another user could control a path, or an empty string if none can."""
    with suppress(OSError):
        # First, could another user have created a directory or symlink on the way?
        for entry in _route_to(path):
            status = entry.lstat()
            parent = entry.parent.stat()
            could_be_taken = _is_world_writable(parent) and status.st_uid != parent.st_uid
            if could_be_taken and is_foreign(entry):
                return (
                    f"{entry} belongs to another user (UID {status.st_uid}), and anyone can create "
                    f"files in {entry.parent}; use a private directory, or run this as that user"
                )

        # Second, can another user change what it leads to?
        target = Path(os.path.realpath(path))
        if not _is_world_writable(target.stat()) or _is_in_open_volume(target):
            return ""
        # A world-writable target is safe below a directory that other users can't enter.
        if not all(parent.stat().st_mode & stat.S_IXOTH for parent in target.parents):
            return ""
        # In a directory, each entry's owner shows who has made it. A file keeps no such trace.
        if target.is_file() or is_foreign(target):
            return f"any user can change {target}; check its contents, and {_remedy(target)}"
    return ""


def _remedy(target: Path) -> str:
    """Return how to close something that anyone can write to, without locking out its user."""
    if target.is_dir():
        return (
            "give it to the application's user with chown -R and chmod 700, or run chmod -R o-w "
            "on it if the application only reads it"
        )
    directory = target.parent.stat()
    is_like_tmp = directory.st_mode & stat.S_ISVTX
    if _is_world_writable(directory) and not is_like_tmp:
        return f"run chmod -R o-w on {target.parent}"  # Its other files are probably open too.
    return "run chmod o-w on it"


def _route_to(path: Path) -> Iterator[Path]:
    """Yield each directory entry that opening a path looks up, also on the way through symlinks."""
    directory = Path("/")
    names = list(path.absolute().parts)
    symlinks = 0
    while names and symlinks <= SYMLINKS_MAX:
        entry = Path(os.path.normpath(directory / names.pop(0)))
        yield entry
        if entry.is_symlink():
            names = [*entry.readlink().parts, *names]
            symlinks += 1
        else:
            directory = entry


def is_foreign(entry: Path) -> bool:
    """Return whether an entry belongs to another unprivileged user, other than through a volume.

    Args:
        entry: An absolute path without symlinks, except for its last name.

    Raises:
        OSError: If it is missing or inaccessible.
    """
    owner = entry.lstat().st_uid
    if owner in (os.geteuid(), platform.ROOT):
        return False
    # It takes root to mount something, which vouches for its owner.
    owns_volume = owner == platform.mount_point_of(entry).stat().st_uid
    return not (owns_volume or _is_in_open_volume(entry))


def _is_in_open_volume(entry: Path) -> bool:
    """Return whether a volume was mounted for all users of a container, as an `emptyDir` is."""
    mount_point = platform.mount_point_of(entry)
    if mount_point in (Path("/"), *platform.temporary_directories()):
        return False
    volume = mount_point.stat()
    # The sticky bit marks a place like /dev/shm, except that an `emptyDir` in memory has it too.
    is_public = volume.st_mode & stat.S_ISVTX and not platform.is_in_kubernetes()
    return _is_world_writable(volume) and not is_public


def _is_world_writable(status: os.stat_result) -> bool:
    return bool(status.st_mode & stat.S_IWOTH)
