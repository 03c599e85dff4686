"""Carries the metadata that traffic splits match along a chain of calls and HTTP requests.

    baggage: microos.split=SIGNATURE.TAGS

A *tag* is a pair of metadata that appears in the conditions of a split. Tags travel in one entry of
the trace's baggage, which only routers read, so they never become a later call's metadata.

A web application can't tell a service's request from a stranger's. Instead of filtering at every
entrance, a router therefore signs the entry when it writes it, and verifies it whenever it reads
it. A forged entry has no effect however far it travels, and a genuine one also survives proxies and
services in other languages. The signature covers the trace ID, so it is useless in other traces.

Every node can read the secret, since every node may choose its calls' metadata anyway.

Threads: any. The conditions are replaced in one step.
"""

import hmac
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from microos._base.telemetry.recorded_span import LocalTrace
from microos._base.telemetry.trace_context import SPLIT_PREFIX, split_entry_of
from microos.rpc.metadata import Metadata

SIGNATURE_BYTES = 16


class SplitTags:
    """Reads and writes the tags in a trace's baggage."""

    def __init__(self) -> None:
        self.conditions: frozenset[tuple[str, str]] = frozenset()
        """The conditions of all services' splits, because a call may lead to any service."""
        self._read_secret: Callable[[], str] = str

    def sign_with(self, read_secret: Callable[[], str]) -> None:
        """Set the source of the cluster's secret, which is empty until one has been created."""
        self._read_secret = read_secret

    def of(self, trace: LocalTrace, metadata: Mapping[str, str]) -> dict[str, str]:
        """Return a call's tags: those of its trace, overridden by its own metadata."""
        tags = self._inherited(trace)
        for key, value in Metadata(metadata).items():
            # Values of other types may be unhashable. Sending the call will reject them.
            if isinstance(value, str) and (key, value) in self.conditions:
                tags[key] = value
            else:
                tags.pop(key, None)
        return tags

    def encode(self, trace: LocalTrace, tags: Mapping[str, str]) -> str:
        """Return the baggage entry for these tags, or an empty string if there is none to send."""
        if not tags:
            return ""
        # Other tracers decode and re-encode baggage, but they all leave hex digits as they are.
        text = msgspec.msgpack.encode(tags).hex()
        signature = self._sign(trace, text)
        return f"{SPLIT_PREFIX}{signature}.{text}" if signature else ""

    def _inherited(self, trace: LocalTrace) -> dict[str, str]:
        entry = split_entry_of(trace.propagated.get("baggage", ""))
        signature, _, text = entry.removeprefix(SPLIT_PREFIX).partition(".")
        if signature and hmac.compare_digest(signature.encode(), self._sign(trace, text).encode()):
            with suppress(ValueError, msgspec.DecodeError):  # A faulty node can sign anything.
                return msgspec.msgpack.decode(bytes.fromhex(text), type=dict[str, str])
        return {}

    def _sign(self, trace: LocalTrace, text: str) -> str:
        secret = self._read_secret()
        if not secret:
            return ""
        digest = hmac.digest(secret.encode(), trace.id + text.encode(), "sha256")
        return digest[:SIGNATURE_BYTES].hex()
