"""Checks that the Python reference in the built site is complete. `make site` runs it.

Every exported name and every public attribute of an exported class needs an entry. A function's
entry must show its parameter and return types, and an attribute's entry must show its type.
"""

import ast
import enum
import html
import inspect
import pkgutil
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, get_origin

from tests.support.public_api import exports, members

REFERENCE = Path(__file__).parents[1] / "build/site/reference/python"

ENTRY = re.compile(
    r'<div class="doc doc-object doc-(class|function|attribute)">\s*<h\d id="([\w.]+)"'
    r'(.*?)<div class="doc doc-contents',
    re.DOTALL,
)


class Entry(NamedTuple):
    kind: str
    signatures: list[str]


def parse_entries(page: str) -> dict[str, Entry]:
    """Return the entries of an HTML page by their dotted names."""
    return {
        name: Entry(kind, re.findall(r"(?s)<pre.*?</pre>", body))
        for kind, name, body in ENTRY.findall(page)
    }


def missing_entries(entries: dict[str, Entry]) -> Iterator[str]:
    """Yield the public names without an entry. A re-exported object needs only one."""
    for name, value in exports().items():
        aliases = [alias for alias, other in exports().items() if other is value]
        documented = next((alias for alias in (name, *aliases) if alias in entries), name)
        attributes = members(value) if inspect.isclass(value) else {}
        for each in (documented, *(f"{documented}.{attribute}" for attribute in attributes)):
            if each not in entries:
                yield f"{each}: has no entry"


def missing_types(name: str, entry: Entry) -> Iterator[str]:
    """Yield the types that an entry doesn't show."""
    if not entry.signatures and entry.kind != "class":
        yield f"{name}: has no signature"
    for markup in entry.signatures:
        signature = html.unescape(re.sub(r"<[^>]*>", "", markup)).strip()
        if entry.kind == "attribute":
            if not re.match(r"\w+: ", signature) and not is_its_own_type(name):
                yield f"{name}: has no type"
            continue
        (function,) = ast.parse(f"def {signature}: ...").body
        assert isinstance(function, ast.FunctionDef)
        if function.returns is None and entry.kind == "function":
            yield f"{name}: has no return type"
        for node in ast.iter_child_nodes(function.args):
            if isinstance(node, ast.arg) and node.annotation is None:
                yield f"{name}: the parameter {node.arg} has no type"


def is_its_own_type(name: str) -> bool:
    """Return whether an attribute is a type alias or an enum member, which can't be annotated."""
    owner, _, attribute = name.rpartition(".")
    value = getattr(pkgutil.resolve_name(owner), attribute, None)
    is_alias = get_origin(value) is not None or hasattr(value, "__supertype__")
    return is_alias or isinstance(value, enum.Enum)


def main() -> int:
    entries: dict[str, Entry] = {}
    for page in sorted(REFERENCE.rglob("*.html")):
        entries |= parse_entries(page.read_text(encoding="utf-8"))
    gaps = [*dict.fromkeys(missing_entries(entries))]
    gaps += (gap for name, entry in entries.items() for gap in missing_types(name, entry))
    gaps += (
        f"{page.parent.name}: repeats the signatures that are meant for a checkout"
        for page in sorted(REFERENCE.rglob("*.html"))
        if "Checkout only" in page.read_text(encoding="utf-8")
    )
    counts = Counter(entry.kind for entry in entries.values())
    summary = (
        f"The reference has {counts['class']} classes, {counts['function']} functions and "
        f"{counts['attribute']} attributes, with {len(gaps)} gaps."
    )
    sys.stdout.writelines(f"{line}\n" for line in (*gaps, summary))
    return 1 if gaps else 0


if __name__ == "__main__":
    sys.exit(main())
