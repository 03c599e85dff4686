"""A Griffe extension that renders the `Example:` section of a docstring as a Python session.

Griffe only recognizes the plural, `Examples:`. It treats the singular as an admonition containing
Markdown, in which the `>>>` prompts would become nested block quotes.
"""

from __future__ import annotations

import re
from typing import Any

import griffe


class SingularExamples(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = re.sub(r"(?m)^Example:$", "Examples:", obj.docstring.value)
