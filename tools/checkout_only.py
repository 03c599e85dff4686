"""A Markdown extension that removes from the site what `signatures.py` writes for a checkout."""

import re

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

SECTION = re.compile(r"<!-- Checkout only\..*?<!-- End of checkout only\. -->", re.DOTALL)

FIRST = 100
"""A priority above those of the preprocessors that set code blocks and comments aside."""


class RemoveSection(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        return SECTION.sub("", "\n".join(lines)).split("\n")


class CheckoutOnly(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(RemoveSection(md), "checkout_only", FIRST)
