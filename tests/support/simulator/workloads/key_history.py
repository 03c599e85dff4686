"""Runs every kind of operation on one key of a bucket, and checks that they are linearizable.

The checker needs unique values, so that each read identifies the write that it observed. A write
stores its number in the high bits, and each increment adds a low bit of its own:

    value = the number of the last write << INCREMENTS_MAX | a bit for each increment since then

A value therefore also tells what an increment has found, even if its caller never learned that.

A value may disappear at any time after its TTL has passed. Other tests check that it does so on
time, which depends on the kind of bucket.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from math import inf

from msgspec.structs import replace

from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv import Bucket
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.checkers.linearizability import ANY, SAME, Step, first_impossible

READS = ("read", "read", "get_many", "refuse")

KINDS = (
    "refuse",
    *("put", "put", "put_many", "put with TTL", "delete", "delete_many"),
    *("create", "swap", "delete version", "expire", "persist"),
    *("update", "update", "incr", "incr", "add"),
)
"""The operations. `refuse` is an update whose function raises, and `add` one that increments."""

INCREMENTS_MAX = 32
_INCREMENT_BITS = (1 << INCREMENTS_MAX) - 1

TTL_FRACTION = 0.8
"""The fraction of its TTL before which no value may expire, allowing for clock drift."""

REPORTED = 16
"""How many preceding operations a violation lists."""


class _RefusedError(Exception):
    """What an update's function raises, with the value that it has seen."""


class KeyHistory:
    """The operations of any number of nodes on one key, which doesn't exist at first.

    Args:
        now: Returns the time in nanoseconds.
        ttl: The TTL that some of the operations set, in seconds.
        is_intact: Returns whether the key is still safe from the faults that may lose its data.
            From then on, results are ignored.
    """

    def __init__(
        self,
        key: str,
        now: Callable[[], int],
        ttl: float,
        is_intact: Callable[[], bool] = lambda: True,
    ) -> None:
        self.key = key
        self._now = now
        self._ttl = ttl
        self._is_intact = is_intact
        self._numbers = count(1)
        self._steps: list[Step] = []
        self._increments: dict[int, int] = {}
        """The amount of each increment, by the index of its step."""
        self._expiring: set[int] = set()
        """The indexes of the steps that may set a TTL."""
        self._abandoned: dict[int, int] = {}
        """When each step with an unknown outcome returned, by its index."""
        self._conflicts: dict[int, object] = {}
        """The version that each failed condition has found, by the index of its step."""
        self._values: dict[object, int | None] = {0: None}
        """The value that was seen with each version."""
        self._ambiguous_version = ""

    @property
    def is_open(self) -> bool:
        """Whether there is room for another operation, and its result would be checked."""
        return len(self._increments) < INCREMENTS_MAX and self._is_intact()

    async def act(self, bucket: Bucket[int], kind: str, timeout: float) -> None:
        """Run one of the `KINDS` of operation, and pass on any error except for a conflict."""
        found: int | None = None
        version = 0
        if kind in ("swap", "delete version"):
            found, version = await self._read(bucket, timeout)
        elif kind == "read":
            await self._read(bucket, timeout)
            return

        # The step stays open-ended if the process dies or the outcome is unknown.
        own = len(self._steps)
        self._steps.append(Step(begun=self._now(), label=kind))
        try:
            await self._run(bucket, own, found, version, timeout)
        except (UnavailableError, RejectedError) as error:
            if self._is_intact():
                self._change(own, ended=self._now(), leaves=SAME, requires=ANY)
                self._expiring.discard(own)
                if isinstance(error, ConflictError):
                    self._conflicts[own] = error.facts.get("version")
            if not isinstance(error, ConflictError):
                raise
        except MicroosError:
            self._abandoned[own] = self._now()
            raise
        else:
            if self._is_intact():
                self._change(own, ended=self._now())

    async def _read(self, bucket: Bucket[int], timeout: float) -> tuple[int | None, int]:
        begun = self._now()
        item = await bucket.read(self.key, timeout=timeout)
        value, version = (None, 0) if item is None else (item.value, item.version)
        if self._is_intact():
            self._steps.append(Step(begun=begun, ended=self._now(), requires=value, label="read"))
            self._saw(version, value)
        return value, version

    async def _run(
        self, bucket: Bucket[int], own: int, found: int | None, version: int, timeout: float
    ) -> None:
        """Run the operation of step `own`, and fill in what it requires and leaves."""
        key, kind = self.key, self._steps[own].label
        value = next(self._numbers) << INCREMENTS_MAX

        def overwrite(current: int) -> int:
            self._change(own, requires=current or None, leaves=value)
            return value

        def refuse(current: int) -> int:
            raise _RefusedError(current or None)

        match kind:
            case "get_many":
                values = await bucket.get_many([key], timeout=timeout)
                self._change(own, requires=values.get(key))
            case "refuse":
                try:
                    await bucket.update(key, refuse, initial=0, timeout=timeout)
                except _RefusedError as error:
                    self._change(own, requires=error.args[0])
            case "put":
                self._change(own, leaves=value)
                self._saw(await self._put_with_retry(bucket, value, timeout), value)
            case "put_many":
                self._change(own, leaves=value)
                self._saw((await bucket.put_many({key: value}, timeout=timeout))[key], value)
            case "put with TTL":
                self._change(own, leaves=value)
                self._expiring.add(own)
                self._saw(await bucket.put(key, value, ttl=self._ttl, timeout=timeout), value)
            case "delete":
                self._change(own, leaves=None)
                await bucket.delete(key, timeout=timeout)
            case "delete_many":
                self._change(own, leaves=None)
                await bucket.delete_many([key], timeout=timeout)
            case "create" | "swap":
                self._change(own, requires=found, leaves=value)
                self._saw(await bucket.put(key, value, if_version=version, timeout=timeout), value)
            case "delete version" if found is not None:
                self._change(own, requires=found, leaves=None)
                await bucket.delete(key, if_version=version, timeout=timeout)
            case "expire" | "persist":
                if kind == "expire":
                    self._expiring.add(own)
                ttl = self._ttl if kind == "expire" else inf
                if not await bucket.expire(key, ttl, timeout=timeout):
                    self._change(own, requires=None)
                    self._expiring.discard(own)
            case "update":
                await bucket.update(key, overwrite, initial=0, ttl=inf, timeout=timeout)
            case "incr" | "add" if len(self._increments) < INCREMENTS_MAX:
                amount = self._increments[own] = 1 << len(self._increments)
                if kind == "incr":
                    total = await bucket.incr(key, amount, timeout=timeout)
                else:
                    total = await bucket.update(key, amount.__add__, initial=0, timeout=timeout)
                if self._is_intact():
                    self._change(own, requires=total - amount or None, leaves=total)

    async def _put_with_retry(self, bucket: Bucket[int], value: int, timeout: float) -> int:
        """Put a value, and retry once with its version, which must not apply it a second time."""
        try:
            return await bucket.put(self.key, value, timeout=timeout)
        except UncertainError as error:
            version = error.facts.get("version")
            if isinstance(version, int):
                with suppress(MicroosError):  # The first attempt may still take effect.
                    return await bucket.put(self.key, value, version=version, timeout=timeout)
            raise

    def _change(self, index: int, **fields: object) -> None:
        self._steps[index] = replace(self._steps[index], **fields)

    def _saw(self, version: int, value: int | None) -> None:
        if self._values.setdefault(version, value) != value and self._is_intact():
            self._ambiguous_version = f"two values have version {version}"

    # The check.

    def violation(self) -> str:
        """Describe the first result that no order of the operations explains, if there is one."""
        steps = list(self._steps)
        for index, version in self._conflicts.items():
            if version in self._values:
                steps[index] = replace(steps[index], requires=self._values[version])
        self._infer_increments(steps)
        # Of an operation that changes no value, only a result says anything.
        known = [step for step in steps if step.ended < inf or step.leaves is not SAME]
        impossible = first_impossible([*known, *self._expiries(steps)])
        if impossible is None:
            return self._ambiguous_version
        before = [_describe(step) for step in steps if step.begun <= impossible.ended]
        return "\n  ".join([f"key {self.key}: {_describe(impossible)}, after", *before[-REPORTED:]])

    def _infer_increments(self, steps: list[Step]) -> None:
        """Fill in the increments with an unknown outcome whose bits are in a value that existed."""
        # A value existed if a step with a result required it, or if one required it and left a
        # value that existed.
        existed = {0}
        size = 0
        while size < len(existed):
            size = len(existed)
            for step in steps:
                if step.ended < inf or step.leaves in existed:
                    for value in (step.requires, step.leaves):
                        if isinstance(value, int):
                            existed |= {value, value & ~_INCREMENT_BITS}

        for index, amount in self._increments.items():
            including = [value for value in existed if value & amount]
            if steps[index].ended < inf or not including:
                continue
            # Between these two values, nobody saw the key. The increments that they differ by have
            # no end, so they can be ordered by when they began, which is the order of their bits.
            after = min(including)
            before = max(
                value
                for value in existed
                if value >> INCREMENTS_MAX == after >> INCREMENTS_MAX
                and value & after == value
                and not value & amount
            )
            found = before | (after & (amount - 1))
            steps[index] = replace(steps[index], requires=found or None, leaves=found | amount)

    def _expiries(self, steps: list[Step]) -> Iterator[Step]:
        """Yield a step for each value that may have had a TTL."""
        earliest: dict[int, float] = {}
        for index in sorted(self._expiring):
            setter = steps[index]
            returned = self._abandoned.get(index, setter.ended)
            for step in steps:
                # `expire` doesn't tell which value it has found.
                if not isinstance(step.leaves, int):
                    continue
                if step is setter or (setter.label == "expire" and step.begun <= returned):
                    expiry = setter.begun + self._ttl * TTL_FRACTION * SECOND
                    earliest.setdefault(step.leaves, expiry)
        # An increment keeps the TTL of the value that it finds.
        changes = [(steps[index].requires, steps[index].leaves) for index in self._increments]
        for found, left in sorted(
            (found, left)
            for found, left in changes
            if isinstance(found, int) and isinstance(left, int)
        ):
            if found in earliest:
                earliest[left] = min(earliest[found], earliest.get(left, inf))
        for value, expiry in earliest.items():
            yield Step(begun=expiry, requires=value, leaves=None, repeats=True)


def _describe(step: Step) -> str:
    found, left = (f"{v:#x}" if isinstance(v, int) else v for v in (step.requires, step.leaves))
    return f"{step.begun / SECOND:.6f} to {step.ended / SECOND:.6f} {step.label}: {found} -> {left}"
