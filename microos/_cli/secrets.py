"""Reads the cluster secret from a file that only its owner can access.

The secret can't be passed as a command-line argument, because arguments are visible to every user
on the machine. The secret is always read from a file or from MICROOS_SECRET.
"""

import os
import stat
from pathlib import Path

from microos._base import limits
from microos._base.encoding.text import bare_secret, check_location, read_bytes
from microos._base.security.paths import why_untrusted
from microos.errors import SettingsError


def read_secret(path: str) -> str:
    """Return the secret stored in a file.

    Raises:
        SettingsError: If the file can't be read or is empty, or if other users can access it.
    """
    try:
        check_location(path, "the path")
        with Path(path).open("rb") as file:
            # Ask the open file, so that the permissions are those of the data that we read.
            mode = os.fstat(file.fileno()).st_mode
            secret = bare_secret(read_bytes(file, limits.SECRET_INPUT_MAX, path), path)
    except ValueError as error:
        raise SettingsError([f"--secret-file: {error}"]) from None
    except FileNotFoundError:  # Don't name it, because it may be the secret itself.
        raise SettingsError(["--secret-file: no such file; pass the file's path"]) from None
    except OSError as error:
        raise SettingsError(
            [
                f"--secret-file: cannot read {path}: {error.strerror or error}; check the file's "
                "path and permissions"
            ]
        ) from error

    if mode & (stat.S_IRWXG | stat.S_IRWXO):  # Any permission for the group or for others.
        raise SettingsError(
            [
                f"--secret-file: {path} is accessible by other users (mode "
                f"{stat.S_IMODE(mode):04o}); run chmod 600 {path}"
            ]
        )
    if problem := why_untrusted(Path(path)):
        raise SettingsError([f"--secret-file: {problem}"])
    return secret
