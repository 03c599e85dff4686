"""Takes the previous release from the repository's history, for the tests that upgrade it."""

import subprocess
import tarfile
from io import BytesIO
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

VERSION = "0.7.0"
COMMIT = "1431ca39f03e8658fb9704c954d3c0a61687ae56"


def unpack(path: str, directory: Path) -> Path:
    """Copy a folder of that release into `directory`, and return the copy.

    Without the commit, as in a shallow clone or an sdist, this skips the test.
    """
    try:
        command = ["git", "archive", COMMIT, path]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"the history lacks {VERSION} ({COMMIT:.8}); run `git fetch --unshallow`")
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        archive.extractall(directory, filter="data")
    return directory / path
