"""Checks that the index of the examples and the Makefile's help leave nothing out."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from tests.support.environments import ROOT, matching


def test_the_index_links_to_every_example() -> None:
    index = (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    linked = set(re.findall(r"\]\((\w[\w.]*)", index))

    assert linked == {Path(file).parts[1] for file in matching("examples/**/*.py")}


def test_a_bare_make_names_every_target_and_installs_nothing(tmp_path: Path) -> None:
    makefile = Path(shutil.copy(ROOT / "Makefile", tmp_path))
    targets = re.findall(r"(?m)^([a-z-]+):", makefile.read_text(encoding="utf-8"))
    environment = {"PATH": os.environ["PATH"]}  # Without the flags of the `make` that runs us.

    printed = subprocess.check_output(["make"], cwd=tmp_path, env=environment, text=True)

    assert set(re.findall(r"(?m)^  make (\S+)", printed)) == set(targets)
    assert list(tmp_path.iterdir()) == [makefile]
