"""The config of a single node, without a cluster."""

from os import urandom
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import trio

from microos._base.security.authorizer import Authorizer
from microos._base.security.keyring import Keyring
from microos._base.timing.clock import SystemClock
from microos._base.types import Index, SessionId, Term
from microos._kernel.calls.broadcast import Broadcaster
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.execution.handle import run_inline
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.kernel import Kernel
from microos._kernel.writes.backpressure import Backpressure
from microos._kernel.writes.queue import WriteQueue
from microos._node.declared_secrets import SecretMasks
from microos.config._config import Config
from microos.config._edits import ConfigEdits
from microos.config._resolver import ConfigResolver
from microos.config._state_machine import ConfigStateMachine
from microos.config._value import DeclaredValues
from microos.raft.entry import CommandStamp
from microos.settings import Settings
from tests.support.spans import new_recorder


class OneNode:
    """A kernel that applies commands immediately."""

    node = "a"
    settings = Settings(client=True)
    keyring: Keyring | None = None
    has_leader = True
    is_stale = False

    def __init__(self, nursery: trio.Nursery) -> None:
        # Not shared by tests: a `SystemClock` is bound to the first event loop that reads it.
        self.runtime = SimpleNamespace(clock=SystemClock(), random=Random, entropy=urandom)
        self.recorder = new_recorder()
        self.access = Authorizer("", lambda denial: None)
        self.spawn = nursery.start_soon
        self.scheduler = TrioScheduler(self.runtime.clock)
        self.scheduler.nursery = nursery
        unused: Any = None  # No write has to wait, because each one completes immediately.
        portal: Any = SimpleNamespace(marshal=lambda function: function)
        self.backpressure = Backpressure(self.runtime.clock, portal, unused)
        self.log_writes = WriteQueue(
            "log", self.scheduler, unused, unused, self.backpressure, large_max=2**20
        )
        self._index = 0
        # This object stands in for every part of the kernel.
        self.members = self.calls = self.telemetry = self.tasks = self
        self.state_machines = self.log = self.shutdown = self
        has_config = trio.Event()
        has_config.set()
        self.readiness = SimpleNamespace(on_state=lambda call: call(), has_config=has_config)
        self.reencryption = SimpleNamespace(register=lambda task: None)
        part: Any = self
        self.broadcaster = Broadcaster(self.runtime.clock, part, part, self.access, unused)
        kernel = cast(Kernel, self)
        resolver = ConfigResolver(kernel, "a", ())
        values = DeclaredValues(kernel, resolver, run_inline)
        self.config = Config(kernel, resolver, values)
        self._features = SimpleNamespace(
            config_edits=ConfigEdits(resolver, values),
            declared_secrets=SimpleNamespace(masks=SecretMasks),
        )

    def declare_type(self, kind, name, codec):
        pass

    def register(self, state_machine: ConfigStateMachine, on_event: Any) -> None:
        self._state_machine = state_machine

    def add_queues(self, queues: Any) -> None: ...
    def add_handover(self, name: str, backlog: Any) -> None: ...
    def all(self) -> tuple[()]:
        return ()

    def serve(self, endpoint: str, handler: Any) -> None: ...
    async def barrier(self, *, timeout: float) -> None: ...
    async def require_data_dirs(self, what: str, timeout: float) -> float:
        return timeout

    execute = ReplicatedLog.execute

    async def submit(
        self, state_machine: int, command: bytes, *, timeout: float, **options: Any
    ) -> bytes:
        self._index += 1
        stamp = CommandStamp(1, Index(self._index), Term(1), 0)
        return self._state_machine.apply(SessionId(1), command, stamp).result
