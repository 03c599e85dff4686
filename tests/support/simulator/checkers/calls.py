"""Invariants of calls between processes, checked as the callers see them.

| invariant | meaning |
|---|---|
| rpc.response | a call gets its own response, from the node that was called |
| rpc.once | a handler starts at most once per call; for an idempotent call, once per attempt |
| rpc.no_effect | no handler starts for a call that failed with `UnavailableError` |
| rpc.deadline | every call ends by its deadline if the caller's process is running |
| rpc.service | calls succeed in the quiet tail |
"""

from collections.abc import Mapping

from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.workloads.store_history import SUFFICIENT_TIMEOUT, CallOperation


class CallChecker:
    """Checks the calls of one run."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.history: list[CallOperation] = []

    def _fail(self, invariant: str, detail: str, kind: str = "safety") -> None:
        self._sim.fail(kind, f"rpc.{invariant}", detail)

    def began(self, operation: CallOperation) -> None:
        """Assign a number to a call and add it to the history."""
        operation.number = len(self.history)
        self.history.append(operation)

    def handled(self, number: int, callee: str) -> None:
        """Check a call whose handler has just started on node `callee`."""
        operation = self.history[number]
        operation.begun += 1
        if operation.callee != callee:  # Both are empty if the router selected the instance.
            self._fail("response", f"{operation} arrived at {callee}")
        if operation.begun > operation.begun_max:
            self._fail("once", f"a handler started again for {operation}")
        if operation.outcome == "unavailable":
            self._fail("no_effect", f"a handler started after the failure of {operation}")

    def ended(self, operation: CallOperation, response: tuple[int, str] | None) -> None:
        """Check a completed call.

        Args:
            response: The call number and node name in the response, if there was one.
        """
        operation.ended_ns = self._sim.now
        self._sim.sometimes(f"call.{operation.outcome}")
        self._sim.trace("call", operation.caller, operation.outcome)
        if operation.outcome == "unavailable" and operation.begun:
            self._fail("no_effect", f"a handler started for {operation}")
        if response not in (None, (operation.number, operation.callee)):
            self._fail("response", f"{operation} got the response for (call, node) {response}")

    def final(self, since_ns: int, running: Mapping[str, float]) -> None:
        """Check the history at the end of the quiet tail.

        Args:
            since_ns: Calls that started after this time must have succeeded.
            running: Maps each running process (node and boot) to the end of its last fault, in
                nanoseconds.
        """
        for operation in self.history:
            self._overdue(operation, running)
            must_succeed = (
                operation.timeout >= SUFFICIENT_TIMEOUT and operation.begun_ns >= since_ns
            )
            if must_succeed and operation.outcome == "unavailable":
                self._fail("service", f"{operation}", "liveness")

    def _overdue(self, operation: CallOperation, running: Mapping[str, float]) -> None:
        since = running.get(operation.caller)
        if operation.ended_ns is None and not operation.cancelled and since is not None:
            begun = max(float(operation.begun_ns), since)
            if begun + (operation.timeout * 1.2 + 0.5) * SECOND < self._sim.now:
                self._fail("deadline", f"{operation} has not ended", "liveness")
