"""A fixture's archive has a folder for each machine, `n0` and so on, with its data directory."""

import tarfile
from io import BytesIO
from pathlib import Path


def pack(directories: list[dict[str, bytes]]) -> bytes:
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:xz") as archive:
        for number, files in enumerate(directories):
            for name, data in files.items():
                member = tarfile.TarInfo(f"n{number}/{name}")
                member.size, member.mode = len(data), 0o600
                archive.addfile(member, BytesIO(data))
    return buffer.getvalue()


def unpack(path: Path) -> list[dict[str, bytes]]:
    """Return the files of each machine, by name."""
    directories: dict[str, dict[str, bytes]] = {}
    with tarfile.open(path) as archive:
        for member in archive:
            machine, _, name = member.name.partition("/")
            file = archive.extractfile(member)
            assert file is not None
            directories.setdefault(machine, {})[name] = file.read()
    return list(directories.values())
