"""Leaves out of the reference what programs do not use (a griffe extension; see zensical.toml)."""

from __future__ import annotations

from typing import Any

import griffe

from blocking_stub import INTERNAL
from microos._base.handle import HANDLES

MADE_BY_NODES = {name for names in HANDLES.values() for name in names}


class PublicMembers(griffe.Extension):
    """Removes internal methods, and the constructors of objects that only a node creates."""

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        hidden = set(INTERNAL.get(cls.name, ()))
        if cls.name in MADE_BY_NODES:
            hidden.add("__init__")
            if cls.docstring is not None:
                cls.docstring.value = cls.docstring.value.partition("\n\nArgs:")[0]
        for name in hidden & cls.members.keys():
            cls.del_member(name)
