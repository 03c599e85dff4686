"""Writes in place are linearizable, wherever a process is paused or killed.

The node simulator runs a synchronous write in one step. Here, each process is a thread, of which
only one runs at a time, and the seed picks the next one around every access to a shared file.
"""

import random
import threading
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from math import inf

import msgspec
import pytest

from microos.errors import ConflictError
from microos.ring.conditional_write import live_version_of
from microos.ring.entry import is_tombstone, value_of
from tests.support.simulator.checkers.linearizability import ANY, Step, first_impossible
from tests.unit.kv.memory.journals import BUCKET, INCR, Member, put, put_if, write

REGISTERS = [BUCKET + b"a", BUCKET + b"b"]
COUNTER = BUCKET + b"n"
WORKERS = 3
OPERATIONS = 120


class Killed(BaseException):
    pass


@dataclass(eq=False)
class Call:
    name: bytes
    operation: tuple | None
    """None for a read."""
    begun: int
    ended: float = inf
    result: object = None


class Interleaving:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.time = 0
        self.calls = []
        self.requests = deque()
        self.in_place = 0
        self.versions = defaultdict(int)
        """The version of each key that somebody has last read."""
        self._turns = {}
        self._paused_until = defaultdict(int)
        self._running = None
        self._full_until = 0
        self.member = Member(self.step)

    def run(self):
        processes = {"member": self.run_member} | dict.fromkeys(range(WORKERS), self.run_worker)
        self._turns = {name: threading.Semaphore(0) for name in processes}
        with ThreadPoolExecutor(len(processes)) as pool:
            results = [pool.submit(self._run_process, *each) for each in processes.items()]
            self._pass_turn()
        for result in results:
            result.result()

    def _run_process(self, name, function):
        self._turns[name].acquire()
        try:
            function()
        finally:
            del self._turns[name]
            self._pass_turn()

    def _pass_turn(self):
        awake = [name for name in self._turns if self._paused_until[name] <= self.time]
        self._running = self.random.choice(awake or [*self._turns] or [None])
        if self._running is not None:
            self._turns[self._running].release()

    def step(self):
        """Maybe break the disk, let other processes run, or kill the current one."""
        me, chance, member = self._running, self.random.random, self.member
        if me is None:
            return
        self.time += 1
        if chance() < 0.001:
            self._full_until = self.time + 30
        member.disk.full = self.time < self._full_until
        if member.table.journals:
            member.journal.is_half_visible = lambda: chance() < 0.5
            if chance() < 0.006:
                member.journal.tears_next_append = self.random.choice([-1, -9, 0, 5, 12, 20])

        if chance() < 0.03:
            self._paused_until[me] = self.time + self.random.choice([20, 60, 200])
        if chance() < 0.25 or self._paused_until[me] > self.time:
            self._pass_turn()
            self._turns[me].acquire()
        if chance() < 0.004:
            raise Killed

    def now(self):
        self.time += 1
        return self.time

    def run_worker(self):
        view = None
        for _ in range(OPERATIONS):
            call = self.new_call()
            try:
                view = view or self.member.view(lambda: self.time / 1000)
                if self.random.random() < 0.01:
                    view.end_segment()
                if call.operation is None:
                    self.finish(call, view.read(call.name))
                elif (outcome := write(view, call.name, call.operation)) is not None:
                    self.finish(call, outcome)
                    self.in_place += 1
                else:
                    self.requests.append(call)
            except OSError:
                view = None
                self.requests.append(call)
            except Killed:
                view = None
            # Like a real worker, wait for the response.
            while call in self.requests and "member" in self._turns:
                with suppress(Killed):
                    self.step()

    def new_call(self):
        name = self.random.choice([*REGISTERS, COUNTER])
        value = b"%d" % self.time
        writes = [put(value), put(value), put(None), *2 * [put_if(value, self.versions[name])]]
        operation = self.random.choice([None, INCR] if name == COUNTER else [None] * 4 + writes)
        self.calls.append(Call(name, operation, self.now()))
        return self.calls[-1]

    def finish(self, call, result):
        call.result, call.ended = result, self.now()
        if call.operation is None:
            self.versions[call.name] = live_version_of(result)

    def run_member(self):
        is_dead = False
        while len(self._turns) > 1 or is_dead:
            try:
                if is_dead:
                    self.member.restart()
                    is_dead = False
                self.take_turn()
            except Killed:
                is_dead = True

    def take_turn(self):
        member = self.member
        self.step()
        call = self.requests.popleft() if self.requests else None
        if call is not None:
            is_read = call.operation is None
            result = (
                member.stored(call.name) if is_read else member.serve(call.name, call.operation)
            )
        elif self.random.random() < 0.3:
            member.owner.catch_up()
        elif self.random.random() < 0.9:
            return
        if member.owner.is_spent or self.random.random() < 0.3:
            member.replica.take_back()
        try:
            if member.owner.position is None:
                member.begin(room=self.random.choice([300, 100_000, 100_000]))
            else:
                member.commit()
        except OSError:
            member.replace_table()
        if call is not None:
            self.finish(call, result)


def value_in(entry):
    return None if entry is None or is_tombstone(entry) else value_of(entry)


def steps_of(calls):
    values = {0: None}
    for call in calls:
        if call.operation is None:
            values[live_version_of(call.result)] = value_in(call.result)
        elif isinstance(call.result, int):
            values[call.result] = value_in(call.operation[0])

    for call in calls:
        times = {"begun": call.begun, "ended": call.ended, "label": repr(call)}
        if call.operation is None:
            if call.ended < inf:
                yield Step(requires=value_in(call.result), **times)
        elif isinstance(call.result, ConflictError):
            yield Step(requires=values.get(call.result.facts["version"], ANY), **times)
        else:
            assert call.ended == inf or isinstance(call.result, int)
            entry, condition, _ = call.operation
            requires = ANY if condition is None else values[condition]
            yield Step(requires=requires, leaves=value_in(entry), **times)


def check_counter(calls):
    totals = []
    for call in calls:
        if call.ended < inf and call.operation is None:
            totals.append((call, msgspec.msgpack.decode(value_in(call.result) or b"\0")))
        elif call.ended < inf:
            totals.append((call, call.result.value))

    increments = [total for call, total in totals if call.operation]
    assert len(set(increments)) == len(increments)
    for call, total in totals:
        before = max((seen for other, seen in totals if other.ended < call.begun), default=0)
        begun = sum(other.operation is INCR and other.begun < call.ended for other in calls)
        assert before + (call.operation is INCR) <= total <= begun, call


@pytest.mark.seeds(20)
def test_every_interleaving_of_workers_and_their_member_is_linearizable(seed):
    run = Interleaving(seed)

    run.run()

    for name in [*REGISTERS, COUNTER]:
        run.calls.append(Call(name, None, run.now()))
        run.finish(run.calls[-1], run.member.stored(name))
    for name in REGISTERS:
        assert first_impossible(steps_of([c for c in run.calls if c.name == name])) is None
    check_counter([call for call in run.calls if call.name == COUNTER])
    run.member.store.check()
    assert run.in_place > 20
