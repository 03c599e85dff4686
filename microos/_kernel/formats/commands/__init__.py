"""Tells whether the release that wrote a command could decode it.

The log holds malformed commands too, and doesn't record that they were rejected. So if we can't
decode an entry, only the types of its own release can tell whether that release applied it. Each
format has a description of them here, which `tools/stored_types.py` has made from its last commit.
"""

import operator
from functools import cached_property, reduce
from importlib.resources import files
from types import GenericAlias
from typing import Annotated, Any, Literal

import msgspec

from microos._base.encoding.codec import Decoder
from microos.errors import RemoteProtocolError

_SCALARS: dict[str, Any] = {
    "Any": Any,
    "Bool": bool,
    "Bytes": bytes,
    "Float": float,
    "Int": int,
    "None": type(None),
    "Raw": msgspec.Raw,
    "Str": str,
}

_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")


class OldCommands:
    """The commands of one earlier format."""

    def __init__(self, format: int) -> None:
        self._format = format

    def is_well_formed(self, state_machine: int, body: bytes) -> bool:
        """Return whether the format had this state machine, and that could decode the command."""
        decoder = self._decoders.get(state_machine)
        if decoder is None:
            return False
        try:
            decoder(body)
        except RemoteProtocolError:
            return False
        return True

    @cached_property
    def _decoders(self) -> dict[int, Decoder[object]]:
        return _load_decoders(self._format)


def _load_decoders(format: int) -> dict[int, Decoder[object]]:
    description = msgspec.json.decode((files(__name__) / f"{format}.json").read_bytes())

    def struct(name: str) -> type:
        described = description["structs"][name]
        # The decoded command is thrown away, so any default will do for an optional field.
        fields = [
            (each["field"], hint(each), None) if "default" in each else (each["field"], hint(each))
            for each in described["fields"]
        ]
        return msgspec.defstruct(name, fields, kw_only=True, **described["options"])

    def hint(described: dict[str, Any]) -> Any:
        constraints = {key: described[key] for key in _CONSTRAINTS if key in described}
        bare = unconstrained(described)
        return Annotated[bare, msgspec.Meta(**constraints)] if constraints else bare

    def unconstrained(described: dict[str, Any]) -> Any:
        match described["type"]:
            case "Struct":
                return struct(described["name"])
            case "Union":
                return reduce(operator.or_, map(hint, described["types"]))
            case "Literal":
                return Literal[*described["values"]]
            case "List" | "VarTuple":
                return GenericAlias(list, hint(described["item_type"]))
            case "Tuple":
                return GenericAlias(tuple, tuple(map(hint, described["item_types"])))
            case "Dict":
                key, value = hint(described["key_type"]), hint(described["value_type"])
                return GenericAlias(dict, (key, value))
            case scalar:
                return _SCALARS[scalar]

    return {int(number): Decoder(hint(each)) for number, each in description["types"].items()}
