"""The cost of a typed bucket of pydantic models, compared with serializing them by hand.

    python benchmarks/typed_values.py [--quick] [--json] [--save]

    typed     a bucket of `list[Line]`
    pydantic  a bucket of bytes on the same node; pydantic serializes and checks the round trip

| claim | operation | goal |
|---|---|---|
| `values.models.100` | store 100 models and read them back | at least half of pydantic's rate |
"""

import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pydantic
from _harness import Claim, Comparison, machine, measure, run, serve_rounds_with_threads, worker

import microos.blocking

CLAIM = Claim("values.models.100", "typed", "pydantic", 1)


class Line(pydantic.BaseModel):
    """A line of an order."""

    id: int
    item: str
    price: Decimal
    at: datetime
    note: str | None = None


def application() -> None:
    adapter = pydantic.TypeAdapter(list[Line])
    fields = {"item": "book", "price": "9.90", "at": "2027-03-01T09:00+01:00"}
    lines = adapter.validate_python([{"id": number, **fields} for number in range(100)])

    with microos.blocking.open() as node:
        node.wait_ready(60.0)
        models = node.kv.bucket("models", list[Line])
        raw = node.kv.bucket("raw", bytes)

        def typed(number: int) -> object:
            models.put("page", lines)
            return models.get("page")

        def by_hand(number: int) -> object:
            data = adapter.dump_json(lines, exclude_unset=True, round_trip=True)
            assert adapter.validate_json(data) == lines
            raw.put("page", data)
            return adapter.validate_json(raw.get("page") or b"")

        serve_rounds_with_threads({CLAIM.ours: typed, CLAIM.peer: by_hand})


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as folder, ExitStack() as stack:
        process = worker(stack, Path(folder), __file__, "application")
        sides = {name: process.for_operation(name) for name in (CLAIM.ours, CLAIM.peer)}
        return measure([CLAIM], sides, rounds, seconds, report)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        application()
        return 0
    about = machine(f"pydantic {pydantic.VERSION}")
    return run("Measure the cost of typed values.", "typed_values.txt", about, benchmark, 1.0)


if __name__ == "__main__":
    sys.exit(main())
