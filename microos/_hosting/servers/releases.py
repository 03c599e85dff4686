"""Follows a symlink such as `current` from the release that is running to the next one.

    /srv/shop/current ─▶ releases/2
    /srv/shop/releases/1            the working directory, perhaps with a virtual environment

A process can't ask through which symlink it was started. The kernel only keeps the directory, and
a script in a virtual environment names its interpreter by the path at which it was installed. So we
note the symlinks at startup, while they still lead here, and see at a reload which have moved.

A symlink in `$PWD`, `$PYTHONPATH` or the command is certainly ours. But systemd and supervisord
don't set `$PWD`, and a shell in between sets it to the resolved path, so we also search the parent
directories. What we find there may belong to someone else, as `staging` would, and following it
would run the wrong code. We therefore only follow a lone `current`. If any other has moved, the
command exits, and its process manager, which knows the right path, starts it again.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from microos._base.process import platform
from microos._base.security.paths import why_untrusted
from microos.errors import MicroosError

CURRENT = "current"
"""What Capistrano, and the deployment tools that are modeled on it, call the live release."""


class UnknownReleaseError(MicroosError):
    """A symlink has moved, but it may not be the one through which this process was started."""


class ReleaseLink(NamedTuple):
    """A symlink, and the directory that it led to when the running release was loaded."""

    path: str
    target: str
    is_ours: bool
    """Whether the process was certainly started through it."""


def find_links(directory: str) -> list[ReleaseLink]:
    """Return the symlinks through which this process may have been started in `directory`."""
    in_shell = []
    with suppress(OSError):  # A process manager passes on its own `$PWD`, if it has one.
        if os.path.samefile(os.environ.get("PWD", ""), os.curdir):
            in_shell = [*_symlinks_in(Path(os.environ["PWD"]))]
    named = [sys.executable, sys.argv[0], *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    ours = [*in_shell, *(link for path in named for link in _symlinks_in(Path(directory, path)))]
    links = [ReleaseLink(str(each), os.path.realpath(each), True) for each in dict.fromkeys(ours)]
    if in_shell:
        return links

    explained = {each.target for each in links}
    for parent in Path(directory).parents:
        with suppress(OSError), os.scandir(parent) as entries:
            for path in sorted(entry.path for entry in entries if entry.is_symlink()):
                target = os.path.realpath(path)
                leads_here = Path(directory).is_relative_to(target) and target not in explained
                if leads_here and not why_untrusted(Path(path)):
                    links.append(ReleaseLink(path, target, False))

    # A deployment may have moved `current` while we were starting, so that nothing leads here.
    moved = moved_since_start(Path(directory), os.getpid())
    known = {each.target for each in links}
    if moved and moved.target not in known and not why_untrusted(Path(moved.path)):
        links.append(moved)
    return links


def _symlinks_in(path: Path) -> Iterator[Path]:
    return (each for each in (path, *path.parents) if os.path.islink(each) and os.path.isdir(each))


class ReleaseChange:
    """Where the symlinks lead now.

    Raises:
        UnknownReleaseError: If one has moved that may or may not be ours.
    """

    def __init__(self, before: Sequence[ReleaseLink]) -> None:
        before = [each for each in before if each.is_ours or os.path.lexists(each.path)]
        self.links = [each._replace(target=os.path.realpath(each.path)) for each in before]
        moved = [(old, new) for old, new in zip(before, self.links, strict=True) if old != new]
        self._targets = {Path(old.target): new.target for old, new in moved}

        for old, new in moved:
            has_rival = any(each.target == old.target and each != old for each in before)
            if not old.is_ours and (has_rival or Path(old.path).name != CURRENT):
                raise UnknownReleaseError(
                    f"cannot reload: {old.path} has moved from {old.target} to {new.target}, but "
                    "this command can't tell whether it was started there, so it exits; start it "
                    "again, and set PWD to its working directory so that it can reload next time"
                )

    def follow(self, path: str) -> str:
        """Return a path's counterpart in the new release, or itself if it isn't in the old one."""
        for directory in (Path(path), *Path(path).parents):
            if directory in self._targets:
                return str(self._targets[directory] / Path(path).relative_to(directory))
        return path


def moved_since_start(path: Path, pid: int) -> ReleaseLink | None:
    """Return the `current` that has left a path's release for another since a process started."""
    age = platform.process_age(pid)
    if age is None:
        return None
    started_at = time.time() - age
    for release in (path, *path.parents):
        for parent in release.parents:
            link = parent / CURRENT
            with suppress(OSError):
                target = Path(os.path.realpath(link))
                is_sibling = target != release and target.parent == release.parent
                if is_sibling and link.is_symlink() and link.lstat().st_ctime > started_at:
                    return ReleaseLink(str(link), str(release), False)
    return None
