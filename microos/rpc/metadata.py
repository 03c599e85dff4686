"""Call and response metadata: string pairs with case-insensitive keys.

Threads: any. A `Metadata` belongs to one call, and moves along with it.
"""

from collections.abc import Iterator, Mapping, MutableMapping


class Metadata(MutableMapping[str, str]):
    """A case-insensitive mapping of strings, like HTTP headers or gRPC metadata.

    Keys are stored in lowercase. Handlers and middleware receive a call's metadata in this form.

    Args:
        pairs: The initial keys and values. Defaults to none.

    Example:
        >>> from microos.service import Metadata
        >>> metadata = Metadata({"X-Tenant": "acme"})
        >>> metadata["x-TENANT"]
        'acme'
        >>> list(metadata)
        ['x-tenant']
    """

    __slots__ = ("_pairs",)

    def __init__(self, pairs: Mapping[str, str] | None = None) -> None:
        self._pairs = {key.lower(): value for key, value in pairs.items()} if pairs else {}

    def __getitem__(self, key: str) -> str:
        return self._pairs[key.lower()]

    def __setitem__(self, key: str, value: str) -> None:
        self._pairs[key.lower()] = value

    def __delitem__(self, key: str) -> None:
        del self._pairs[key.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._pairs)

    def __len__(self) -> int:
        return len(self._pairs)

    def __repr__(self) -> str:
        return repr(self._pairs)
