"""Follows a symlink such as `current` from the release that is running to the next one.

    /srv/shop/current ─▶ releases/2
    /srv/shop/releases/1            the working directory, perhaps with a virtual environment

A process can't ask through which symlink it was started. The kernel only keeps the directory, and
a script in a virtual environment names its interpreter by the path at which it was installed. So we
note the symlinks at startup, while they still lead here, and see at a reload which have moved.

A symlink in `$PWD`, `$PYTHONPATH` or the command is certainly ours. But systemd and supervisord
don't set `$PWD`, and a shell in between sets it to the resolved path, so we also follow a `current`
in a parent directory. Any other symlink could be anywhere, and we don't search for it. A reload
that has missed it finds the same code as before, and reports that (`deployment_checks.py`).
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from microos._base.process import platform
from microos._base.security.paths import why_untrusted

CURRENT = "current"
"""What Capistrano, and the deployment tools that are modeled on it, call the live release."""


class ReleaseLink(NamedTuple):
    """A symlink, and the directory that it led to when the running release was loaded."""

    path: str
    target: str


def find_links(directory: str) -> list[ReleaseLink]:
    """Return the symlinks through which this process was started in `directory`."""
    in_pwd = symlinks_in_pwd()
    named = [sys.executable, sys.argv[0], *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    paths = [*in_pwd, *(link for path in named for link in _symlinks_in(Path(directory, path)))]
    links = [ReleaseLink(str(each), os.path.realpath(each)) for each in dict.fromkeys(paths)]
    if in_pwd:
        return links

    paths = [each / CURRENT for each in Path(directory).parents if os.path.islink(each / CURRENT)]
    guesses = [ReleaseLink(str(each), os.path.realpath(each)) for each in paths]
    # A deployment may have moved `current` while we were starting, so that nothing leads here.
    if moved := moved_since_start(Path(directory), os.getpid()):
        guesses.append(moved)
    for guess in guesses:
        is_explained = any(each.target == guess.target for each in links)
        if Path(directory).is_relative_to(guess.target) and not is_explained and _is_safe(guess):
            links.append(guess)
    return links


def _is_safe(guess: ReleaseLink) -> bool:
    """Return false if following a `current` that nothing has named might run the wrong code."""
    # If `staging` leads to the same release, this process may belong to that instead.
    try:
        others = [each for each in Path(guess.path).parent.iterdir() if each.name != CURRENT]
    except OSError:
        return False
    targets = {os.path.realpath(each) for each in others if os.path.islink(each)}
    return guess.target not in targets and not why_untrusted(Path(guess.path))


def symlinks_in_pwd() -> list[Path]:
    """Return the symlinks through which `$PWD` leads to the working directory."""
    with suppress(OSError):  # A process manager passes on its own `$PWD`, if it has one.
        if os.path.samefile(os.environ.get("PWD", ""), os.curdir):
            return [*_symlinks_in(Path(os.environ["PWD"]))]
    return []


def _symlinks_in(path: Path) -> Iterator[Path]:
    return (each for each in (path, *path.parents) if os.path.islink(each) and os.path.isdir(each))


class ReleaseChange:
    """Where the symlinks lead now."""

    def __init__(self, before: Sequence[ReleaseLink]) -> None:
        self.links = [each._replace(target=os.path.realpath(each.path)) for each in before]
        moved = [(old, new) for old, new in zip(before, self.links, strict=True) if old != new]
        self._targets = {Path(old.target): new.target for old, new in moved}

    def affects(self, directory: str) -> bool:
        """Return whether a directory has moved, or anything in it."""
        has_moved = self.follow(directory) != directory
        return has_moved or any(each.is_relative_to(directory) for each in self._targets)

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
                    return ReleaseLink(str(link), str(release))
    return None
