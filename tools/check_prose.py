"""Reports home-made phrases that have a standard equivalent. `make lint` runs it.

    python tools/check_prose.py [PATH ...]

The list holds only phrases that are wrong in every context, so there is no way to suppress a
finding. "Writing" in CONTRIBUTING.md covers the choices that need judgment.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
DEFAULT_PATHS = (
    "microos",
    "docs",
    "examples",
    "benchmarks",
    "deploy",
    "tests",
    "tools",
    "*.md",
    "Makefile",
)
SUFFIXES = {"", ".py", ".pyi", ".md", ".js", ".html", ".css", ".toml", ".yaml", ".yml", ".service"}

REPLACEMENTS = {
    r"whole numbers?": "integer",
    r"since 1970": "Unix time",
    r"for good(?! \w)": "permanently",
    r"for ever": "forever",
    r"feature levels?": "cluster version",
    r"(?:is|not|be|as) a text(?=[.,;:\"]| or| and| that)": "a string",
    r"(?:list|tuple|set|map)s? of texts": "strings",
    r"whole cop(?:y|ies)": "in-sync replica",
    r"found(?:ed|s|ing) (?:a|the|its)(?: new| own)? cluster": "bootstrap",
    r"(?:the|an) own": "its own, or the local",
    r"(?<!microos\.)refusals?": "rejection, or denial",  # Endpoint names are part of the protocol.
    r"nonsense": "malformed input",
    r"twins?": "alias, log consumer, or duplicate",
    r"(?<!\.)tenures?": "leader period",  # The compatibility tests name the former fields.
    r"(?:leaf's|leaf and its|sole) anchors?": "uplink",
    r"owners? (?:that )?vouch(?:es)?": "confirm",
    r"(?:registration|instance)'s keeper": "tracker",
    r"canary (?:bug|scenario)s?": "planted bug",
    r"relay tokens?": "peering token",
    r"(?<= )\[(?:s|ms|µs|us|ns|B|1/s|B/s)\](?!\()": "the unit in words",
    r"(?<=\"\"\")Of (?:all|the|an?|each)": "a complete thought",
}
"""Regular expressions, and what to write instead. A space also matches a line break."""


def findings(text: str) -> Iterator[tuple[int, str, str]]:
    """Yield the line number, the phrase and its replacement for each home-made phrase."""
    for pattern, replacement in REPLACEMENTS.items():
        spanning = re.sub(r"(?<![=!]) ", r"[\\s#]+", pattern)
        for match in re.finditer(rf"(?<![\w`]){spanning}(?![\w`])", text, re.IGNORECASE):
            yield text.count("\n", 0, match.start()) + 1, " ".join(match[0].split()), replacement


def files(patterns: list[str]) -> Iterator[Path]:
    """Yield the files that we write ourselves, except this one."""
    for match in (match for pattern in patterns for match in ROOT.glob(pattern)):
        for path in sorted(match.rglob("*")) if match.is_dir() else [match]:
            is_ours = "vendor" not in path.parts and path != Path(__file__)
            if path.is_file() and path.suffix in SUFFIXES and is_ours:
                yield path


def main() -> int:
    lines = [
        f'{path.relative_to(ROOT)}:{line}: "{phrase}": use {replacement}\n'
        for path in files(sys.argv[1:] or list(DEFAULT_PATHS))
        for line, phrase, replacement in findings(path.read_text("utf-8", "replace"))
    ]
    sys.stdout.writelines(lines)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main())
