"""Copies `examples/shop`, so that tests can run it without writing to the repository."""

import shutil
from pathlib import Path

SHOP = Path(__file__).parents[2] / "examples" / "shop"


def copy_shop(target: Path, port: int) -> None:
    """Copy the shop as a clean checkout would have it, except for the gateway's port."""
    shutil.copytree(SHOP, target, ignore=shutil.ignore_patterns(".*", "shop.db*", "__pycache__"))
    project = target / "pyproject.toml"
    project.write_text(project.read_text().replace("port = 8000", f"port = {port}"))
