"""Checks that the glossaries list the terms that the source defines, with one meaning each."""

import re

import pytest

from tests.support.environments import ROOT

USERS = ROOT / "docs/reference/glossary.md"
INTERNALS = ROOT / "docs/internals/glossary.md"

ITALICS = re.compile(r'(?:(?<=[\s(])|(?<="""))\*([A-Za-z][A-Za-z\s#-]*[A-Za-z])\*(?![\w*])')
DEFINITION = re.compile(r"(?m)^\s*(?:class|def|async def) (\w+)|\bself\.(\w+)(?:: [^=\n]+)? = ")
FIRST_CELL = re.compile(r"(?m)^\| (.+?) \|")

HOMES = {
    "forwarder": "_kernel/consensus/sessions/ _peering/ discovery/_instance.py ring/",
    "outbox": "db/ event/_topic_handle.py integrations/django/ task/_handle.py "
    "task/_client/outboxes.py task/_client/store.py _admin/operations/db.py monitor/",
    # An entry point in the installed metadata names Celery's module.
    "registration": "_admin/operations/registrations.py discovery/ "
    "integrations/celery/_registration.py",
    # `monitor/` and `microos forget history` use the public name of a timeline.
    "histor": "_admin/ _node/ config/ discovery/ metrics/ monitor/ task/_queue/lifecycle.py",
    "slot": "_admin/ kv/ ring/",
}
"""Words that attract other meanings, and the paths in which they have the glossary's."""


def singular(term: str) -> str:
    words = re.sub(r"[\s#]+", " ", term.lower())
    return re.sub("ies$", "y", words).removesuffix("s")


def test_every_italic_term_is_in_a_glossary() -> None:
    text = USERS.read_text(encoding="utf-8") + INTERNALS.read_text(encoding="utf-8")
    listed = {singular(term) for term in FIRST_CELL.findall(text) + ITALICS.findall(text)}

    missing = [
        f"{path.relative_to(ROOT)}: {term}"
        for path in sorted(ROOT.glob("microos/**/*.py"))
        for term in ITALICS.findall(path.read_text(encoding="utf-8"))
        if singular(term) not in listed
    ]

    assert missing == [], "use a plain word, or list the term; for emphasis, use **bold**"


def test_no_term_has_two_entries() -> None:
    text = USERS.read_text(encoding="utf-8") + INTERNALS.read_text(encoding="utf-8")
    terms = FIRST_CELL.findall(text)

    assert {term for term in terms if terms.count(term) > 1} == {"Term"}


def test_the_defining_modules_exist() -> None:
    modules = re.findall(r"(?m)`(\S+)` \|$", INTERNALS.read_text(encoding="utf-8"))

    assert [name for name in modules if not (ROOT / "microos" / name).exists()] == []


@pytest.mark.parametrize("word", HOMES)
def test_a_word_names_things_only_where_it_has_its_one_meaning(word: str) -> None:
    strays = []
    for path in sorted(ROOT.glob("microos/**/*.py")):
        module = path.relative_to(ROOT / "microos").as_posix()
        if module.startswith(tuple(HOMES[word].split())):
            continue
        text = path.read_text(encoding="utf-8")
        definitions = DEFINITION.findall(text) if word in text.lower() else []  # Only for speed.
        names = [path.stem, *(function or attribute for function, attribute in definitions)]
        strays += [f"{module}: {name}" for name in names if word in name.lower()]

    assert strays == [], "use another word, or extend `HOMES` if the meaning is the glossary's"
