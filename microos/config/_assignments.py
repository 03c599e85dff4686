"""The two layers that consist of single values by path: the environment and the overrides.

Which key a path names depends on the layers below. `hosts.api.example.com` may be one dotted key,
and the variable `MICROOS_CONFIG__SHOP__MAXSIZE` can't say that it means `maxSize`. These layers
therefore build a document when it is read, and keep it until one of those below changes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial, reduce
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode_in_order
from microos._base.values.shapes import ANY, Shape, shape_of
from microos.config._layers import LocalSource, encode_documents
from microos.config._lookup import find_keys, follow, is_map
from microos.config._merging import merge
from microos.config._paths import document_name, spellings
from microos.config._typed import lookup_field, parse_variable
from microos.config._unsettled import BLANK, BOOLEAN_WORDS, Unsettled
from microos.errors import SettingsError
from microos.settings._sources import variable_name


class Overrides(LocalSource):
    """An immutable set of overrides.

    Args:
        values: The encoded values by path. Later ones win.

    Raises:
        ValueError: If a document would be invalid.
    """

    def __init__(self, values: Mapping[str, bytes], now: float) -> None:
        super().__init__("override")
        self.values = values
        self._built: dict[str, tuple[list[bytes], bytes]] = {}
        """For each name, the documents below at the last read, and our own."""
        self.replace(encode_documents(self._nest(values, [])), now)

    def document(self, name: str, lower: list[bytes], path: str, shape: Shape) -> bytes | None:
        if name not in self.documents:
            return None
        built = self._built.get(name)
        if built is None or built[0] != lower:
            paths = (each for each in self.values if document_name(each) == name)
            document = self._nest(paths, [msgspec.msgpack.decode(each) for each in lower])[name]
            built = self._built[name] = list(lower), encode_in_order(document)
        return built[1]

    def _nest(self, paths: Iterable[str], layers: list[Any]) -> dict[str, Any]:
        documents: dict[str, Any] = {}
        for path in paths:
            *outer, last = find_keys(path, [*layers, documents.get(document_name(path))])
            parent = documents
            for key in outer:
                if not isinstance(parent.get(key), dict):
                    parent[key] = {}
                parent = parent[key]
            parent[last] = msgspec.msgpack.decode(self.values[path])
        return documents


class Environment(LocalSource):
    """The values of the setting `config.values`, which the variables add to.

    Args:
        assignments: Strings such as `orders.per_minute=100`. Later ones win.
        exists: Tells whether a lower layer has a document of exactly this name.

    Raises:
        SettingsError: If a document would be invalid.
    """

    def __init__(
        self, assignments: Iterable[str], exists: Callable[[str], bool], now: float
    ) -> None:
        super().__init__("environment")
        self._assignments = [assignment.partition("=")[::2] for assignment in assignments]
        self._exists = exists
        self._names = frozenset(document_name(path) for path, _ in self._assignments)
        self._built: dict[str, tuple[list[bytes], Callable[..., bytes]]] = {}
        """For each name, the documents below at the last read, and a cached `_encode` for them."""
        try:
            documents = {name: self._build(None, [name], name, ANY) for name in sorted(self._names)}
            self.replace(encode_documents(documents), now)
        except ValueError as error:
            raise SettingsError([f"config.values: {error}"]) from None

    def document(self, name: str, lower: list[bytes], path: str, shape: Shape) -> bytes | None:
        names = self._names & spellings(name)
        for other in sorted(names):
            # A variable for `shop` is meant for `Shop` only if there is no `shop`.
            if other != name and self._exists(other):
                names = names - {other}
        if not names:
            return None
        built = self._built.get(name)
        if built is None or built[0] != lower:
            encode = lru_cache(limits.CONFIG_VALUES)(partial(self._encode, list(lower)))
            built = self._built[name] = list(lower), encode
        return built[1](names, path, shape)

    def _encode(self, lower: list[bytes], names: Iterable[str], path: str, shape: Shape) -> bytes:
        below = reduce(merge, map(msgspec.msgpack.decode, lower), None)
        return encode_in_order(self._build(below, names, path, shape))

    def _build(self, below: Any, names: Iterable[str], path: str, shape: Shape) -> Any:
        """Apply the assignments to the documents `names`, for a reader of `shape` at `path`."""
        root = find_keys(path, [below])[1:]
        document = None
        for target, text in self._assignments:
            if document_name(target) in names:
                patch = _patch(below, target, text, root, shape)
                below, document = merge(below, patch), merge(document, patch)
        return document


def _patch(below: Any, target: str, text: str, root: list[str], shape: Shape) -> Any:
    """Return the document that changes only the value at `target` when it is merged over `below`.

    Args:
        root: The keys of the value that is being read, which has the type `shape`.
    """
    where = variable_name("config__" + target.replace(".", "__"))
    segments = target.split(".")[1:]
    trail = follow(below, segments, _keys_spelled)
    new_segments = segments[trail.length :]

    # Keys that exist are spelled as in the lower layers.
    keys: list[str] = []
    replaced = below
    for name, key in trail.steps:
        rivals = _keys_spelled(replaced, name)
        if len(rivals) > 1:
            problem = (
                f"could mean any of the keys {', '.join(map(repr, rivals))}; spell the path "
                "exactly in the setting config.values"
            )
            return _nest(keys, dict.fromkeys(rivals, Unsettled(where, problem=problem).to_plain()))
        keys.append(key)
        replaced = replaced[key]
    if new_segments and replaced not in (None, BLANK) and not is_map(replaced):
        problem = (
            "leads into a list, a secret or another value that isn't a map, and would discard it; "
            "set that value as a whole, in JSON"
        )
        return _nest(keys, Unsettled(where, problem=problem).to_plain())

    # New keys are spelled as in the reader's path, and below that as in its type.
    for name in new_segments:
        depth = len(keys)
        is_on_path = depth < len(root) and keys == root[:depth] and name in spellings(root[depth])
        keys.append(root[depth] if is_on_path else name)
    declared = ANY
    if keys[: len(root)] == root:
        declared = shape
        for depth in range(len(root), len(keys)):
            keys[depth], found = lookup_field(declared, keys[depth])
            declared = found or ANY

    # Without a declared type, the value that `off` replaces shows whether it is a boolean.
    is_word = text.strip().lower() in BOOLEAN_WORDS
    if is_word and declared is ANY and isinstance(replaced, bool | str):
        declared = shape_of(type(replaced))
    return _nest(keys, parse_variable(where, text, declared))


def _keys_spelled(fields: dict[str, Any], name: str) -> list[str]:
    """Return the keys that a variable may mean by `name`. An exact match excludes the others."""
    return [name] if name in fields else [key for key in fields if name in spellings(key)]


def _nest(keys: Sequence[str], value: Any) -> Any:
    for key in reversed(keys):
        value = {key: value}
    return value
