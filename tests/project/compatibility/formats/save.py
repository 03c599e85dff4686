"""Saves the fixtures of a stored format, with the code that wrote that format.

    python -m tests.project.compatibility.formats.save FORMAT

A fixture that exists is left alone. Those of a released format stay forever; delete those of an
unreleased one to save them again.
"""

import os
import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

HERE = Path(__file__).parent
ROOT = HERE.parents[3]

COMMITS = {
    1: "41156f3",
    2: "8efff6ea",
    3: "6fd6f96b",
    4: "f0cd43bf",
    5: "649cc4c5c",
    6: "1431ca39f",
}
"""The commit that writes each earlier format. The working tree writes the current one."""


def record(format: int, source: Path) -> None:
    folder = HERE / str(format)
    folder.mkdir(exist_ok=True)
    command = [sys.executable, str(HERE / "record.py"), str(format), str(folder)]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": str(source)}, check=True)


def main() -> None:
    format = int(sys.argv[1])
    if format not in COMMITS:
        record(format, ROOT)
        return
    tree = subprocess.check_output(["git", "archive", COMMITS[format], "microos"], cwd=ROOT)
    with TemporaryDirectory() as source, tarfile.open(fileobj=BytesIO(tree)) as archive:
        archive.extractall(source, filter="data")
        record(format, Path(source))


if __name__ == "__main__":
    main()
