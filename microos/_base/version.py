"""The version of microos, for the layers that can't import the top-level package."""

import sys


def microos_version() -> str:
    """Return `microos.__version__`.

    `importlib.metadata` would need the distribution's metadata, which zip files and frozen
    applications often lack.
    """
    version: str = sys.modules["microos"].__version__
    return version
