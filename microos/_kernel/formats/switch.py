"""Replaces a directory's files with their converted versions, all of them or none.

    write next-* ─▶ write next-files ─▶ raise the identity's format ─▶ rename, remove ─▶ done
    └─ the old files are untouched ─┘            the commit            └─ needs no space ─┘

The commit also keeps the earlier release out. After a crash, the identity tells `finish_switch`
whether to complete the renaming or to discard the new files.
"""

from collections.abc import Iterable, Sequence

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._kernel.storage.disk import Disk, DiskFile
from microos._kernel.storage.files import (
    FORMAT,
    TEMPORARY_SUFFIX,
    CorruptionError,
    DirectoryIdentity,
    is_part_of_log,
    load_identity,
    read_small,
    save_identity,
    wrap_os_errors,
    write_small,
)
from microos._kernel.storage.log_end import LOG_END

_PREFIX = "next-"
_PLAN = "next-files"


class _Plan(msgspec.Struct, frozen=True, array_like=True):
    """The content of `next-files`."""

    format: int
    """The plan takes effect when the identity has this format."""
    installed: tuple[str, ...]
    removed: tuple[str, ...]


_decode_plan: Decoder[_Plan] = Decoder(_Plan)


class NextFiles:
    """A `Disk` with the files that the directory will get in the switch."""

    predecessor_ended = True

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    async def open(self, name: str, *, create: bool = False) -> DiskFile:
        assert _is_next(_PREFIX + name)
        return await self._disk.open(_PREFIX + name, create=create)

    async def rename(self, old: str, new: str) -> None:
        await self._disk.rename(_PREFIX + old, _PREFIX + new)

    async def remove(self, name: str) -> None:
        await self._disk.remove(_PREFIX + name)

    async def names(self) -> Sequence[str]:
        return [name.removeprefix(_PREFIX) for name in await self._disk.names() if _is_next(name)]

    async def sync(self) -> None:
        await self._disk.sync()

    async def space(self) -> tuple[float, float]:
        return await self._disk.space()

    async def close(self) -> None:
        pass  # The directory isn't ours to release.


class _Preview(NextFiles):
    """A `Disk` for reading, on which a committed plan seems to have been carried out."""

    def __init__(self, disk: Disk, plan: _Plan, names: Sequence[str]) -> None:
        super().__init__(disk)
        self._stored = {n: n for n in names if n not in plan.removed and not _is_next(n)}
        self._stored |= {n: _PREFIX + n for n in plan.installed if _PREFIX + n in names}

    async def open(self, name: str, *, create: bool = False) -> DiskFile:
        assert not create
        if name not in self._stored:
            raise FileNotFoundError(name)
        return await self._disk.open(self._stored[name])

    async def names(self) -> Sequence[str]:
        return sorted(self._stored)


def _is_next(name: str) -> bool:
    """Return whether a switch has written a file. An operator may keep `next-steps` there too."""
    rest = name.removeprefix(_PREFIX).removesuffix(TEMPORARY_SUFFIX)
    is_ours = is_part_of_log(rest) or rest in (LOG_END, _PLAN.removeprefix(_PREFIX))
    return name.startswith(_PREFIX) and is_ours


async def commit_switch(disk: Disk, identity: DirectoryIdentity, obsolete: Iterable[str]) -> None:
    """Decide for the `NextFiles`. Whether or not this raises, `finish_switch` has to follow.

    Raises:
        StorageError: With reason `full` or `failed`.
    """
    assert identity.format < FORMAT
    with wrap_os_errors("the data directory"):
        installed = tuple(await NextFiles(disk).names())
    removed = tuple([name for name in obsolete if name not in installed])
    await write_small(disk, _PLAN, encode(_Plan(FORMAT, installed, removed)))
    await save_identity(disk, identity)


async def finish_switch(disk: Disk) -> None:
    """Install the `NextFiles` if they have been committed, and otherwise remove them.

    Raises:
        StorageError: If the disk fails, or a later release has begun the switch.
    """
    with wrap_os_errors("the data directory"):
        names = await disk.names()
        if not any(map(_is_next, names)):
            return
        await disk.sync()  # A killed process may have left its commit visible, but not durable.

        if (content := await read_small(disk, _PLAN)) is not None:
            plan = _decode_plan(content)
            if await _is_committed(disk, plan, names):
                await _carry_out(disk, plan, names)
            # The plan has to be gone for good before we remove the files that it would install, and
            # before the log reuses the names that it would remove.
            await disk.remove(_PLAN)
            await disk.sync()

        for name in filter(_is_next, await disk.names()):
            await disk.remove(name)
        await disk.sync()


async def preview_switch(disk: Disk) -> Disk:
    """Return the files that `finish_switch` would leave, for reading, without changing any."""
    with wrap_os_errors("the data directory"):
        names = await disk.names()
    content = await read_small(disk, _PLAN)
    if content is None or not await _is_committed(disk, plan := _decode_plan(content), names):
        return disk
    return _Preview(disk, plan, names)


async def _is_committed(disk: Disk, plan: _Plan, names: Sequence[str]) -> bool:
    try:
        identity = await load_identity(disk)
    except CorruptionError:
        # `recover` needs one whole log. The old one is whole until the first file is renamed.
        return any(_PREFIX + name not in names for name in plan.installed)
    return identity is not None and identity.format == plan.format


async def _carry_out(disk: Disk, plan: _Plan, names: Sequence[str]) -> None:
    for name in plan.installed:
        if _PREFIX + name in names:
            await disk.rename(_PREFIX + name, name)
    await disk.sync()
    for name in plan.removed:
        if name in names:
            await disk.remove(name)
    await disk.sync()
