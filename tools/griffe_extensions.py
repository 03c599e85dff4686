"""Griffe extensions that adapt our docstring conventions to the site's Python reference."""

import re
from typing import Any

import griffe


class SingularExamples(griffe.Extension):
    """Renders the `Example:` section of a docstring as a Python session.

    Griffe only recognizes the plural, `Examples:`. It treats the singular as an admonition
    containing Markdown, in which the `>>>` prompts would become nested block quotes.
    """

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = re.sub(r"(?m)^Example:$", "Examples:", obj.docstring.value)


class SourceLayouts(griffe.Extension):
    """Hides the section of a package's docstring that draws its private folders."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = obj.docstring.value.partition("\n\nSource layout\n")[0]


class InternalConstructors(griffe.Extension):
    """Hides constructors without documented arguments, which applications don't call."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        if constructor := cls.members.get("__init__"):
            docstrings = [each.docstring.value for each in (cls, constructor) if each.docstring]
            if "Args:" not in "".join(docstrings):
                cls.del_member("__init__")


class PresetOnlyFields(griffe.Extension):
    """Hides the fields of the settings classes that applications can't set."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        for name, member in list(cls.members.items()):
            if isinstance(member, griffe.Attribute) and "PresetOnly[" in str(member.annotation):
                cls.del_member(name)
