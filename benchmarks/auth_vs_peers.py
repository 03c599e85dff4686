"""The overhead of authentication and authorization, compared with casbin and joserfc.

    python benchmarks/auth_vs_peers.py [--save]

| claim | measured | peer | goal |
|---|---|---|---|
| `auth.decision` | a policy decision with 1,000 rules, for repeated requests | casbin | ≤ 0.01 |
| `auth.decision.new` | the same with a cold cache | casbin | ≤ 0.1 |
| `auth.verify` | verifying a token for the first time | plain joserfc | ≤ 1.3 |
| `auth.verify.cached` | verifying a cached token | plain joserfc | ≤ 0.01 |
| `rpc.token.sequential` | calls with a token and an enforced policy | calls without | ≤ 1.05 |
| `rpc.token.64` | the same with 64 concurrent calls | calls without | ≤ 1.05 |

The two sides take turns in a single thread, and `ratio` is our time divided by the peer's. Requests
come from 50 accounts and 10 services, and are skewed toward a few endpoints. For `rpc.token`, an
asyncio client with a service account calls an asyncio service over TLS. Both run in this process,
and their combined CPU time is measured.

Requires casbin (`pip install --group bench`).
"""

import argparse
import asyncio
import os
import platform
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib.metadata import version
from itertools import cycle
from pathlib import Path
from timeit import Timer
from typing import Any

import _chart
import _goals
import _previous
import _regressions
import casbin  # type: ignore[import-not-found, import-untyped, unused-ignore]
import joserfc.jwk
import joserfc.jwt

import microos
import microos.aio
from microos._base.security.keyring import Keyring, format_key
from microos._base.security.policy import CompiledPolicy, Rule
from microos.auth._messages import StoredAccount
from microos.auth._state_machine import AuthStateMachine
from microos.auth._tokens import ALGORITHM, TokenCodec, new_key

RESULT = Path(__file__).parent / "results" / "auth_vs_peers.txt"
SEED = 1
ROUNDS = 15
KEY = b"k" * 32

Step = Callable[[], object]


def row(name: str, ours: list[float], theirs: list[float], goal: float) -> str:
    one, other = statistics.median(ours), statistics.median(theirs)
    # Compare adjacent rounds, which ran under the same background load.
    ratio = statistics.median(a / b for a, b in zip(ours, theirs, strict=True))
    return f"{name:<20} {one:>8.2f} µs {other:>8.2f} µs {ratio:>8.4f} {goal:>6}"


def measure(name: str, ours: Step, theirs: Step, goal: float, repeats: tuple[int, int]) -> str:
    """Time both sides and return the table row.

    Args:
        repeats: The number of steps per round for our side and for the peer.
    """
    times: tuple[list[float], list[float]] = [], []
    for _ in range(ROUNDS):
        for found, step, count in zip(times, (ours, theirs), repeats, strict=True):
            found.append(Timer(step).timeit(count) / count * 1e6)
    return row(name, *times, goal)


# Policy decisions.

MODEL = """
[request_definition]
r = sub, src, obj
[policy_definition]
p = sub, src, obj, eft
[role_definition]
g = _, _
[policy_effect]
e = some(where (p.eft == allow)) && !some(where (p.eft == deny))
[matchers]
m = g(r.sub, p.sub) && keyMatch(r.src, p.src) && keyMatch(r.obj, p.obj)
"""


def decisions() -> list[str]:
    """Measure policy decisions and return the table rows."""
    rng = random.Random(SEED)
    scopes = [f"scope{n}" for n in range(20)]
    accounts = {f"user{n}": frozenset(rng.sample(scopes, 4)) for n in range(50)}
    endpoints = [f"service{n // 10}.endpoint{n % 10}" for n in range(950)]
    rules = [Rule(endpoint, True, rng.choice(scopes)) for endpoint in endpoints]
    rules += [Rule(f"service{n}.*", n % 5 > 0, "scope0", f"source{n % 10}") for n in range(50)]
    policy = CompiledPolicy(rules)

    with tempfile.TemporaryDirectory() as folder:
        model, lines = Path(folder, "model.conf"), Path(folder, "policy.csv")
        model.write_text(MODEL)
        lines.write_text(
            "\n".join(
                [f"p, {r.scope}, {r.source}, {r.resource}, {_effect(r)}" for r in rules]
                + [f"g, {name}, {scope}" for name, held in accounts.items() for scope in held]
            )
        )
        peer = casbin.Enforcer(str(model), str(lines))

    weights = [1 / (n + 1) for n in range(len(endpoints))]
    requests = [
        (rng.choice([*accounts]), f"source{rng.randrange(10)}", endpoint)
        for endpoint in rng.choices(endpoints, weights, k=5000)
    ]
    for name, source, endpoint in requests[:50]:
        found = policy.decide(endpoint, source, accounts[name]).allowed
        assert found == peer.enforce(name, source, endpoint), (name, source, endpoint)

    ours, theirs, new = cycle(requests), cycle(requests), cycle(requests)

    def decide() -> None:
        name, source, endpoint = next(ours)
        policy.decide(endpoint, source, accounts[name])

    def enforce() -> None:
        peer.enforce(*next(theirs))

    def decide_new() -> None:
        name, source, endpoint = next(new)
        policy._decisions.clear()
        policy._matching.clear()
        policy.decide(endpoint, source, accounts[name])

    return [
        measure("auth.decision", decide, enforce, 0.01, (10_000, 10)),
        measure("auth.decision.new", decide_new, enforce, 0.1, (200, 10)),
    ]


def _effect(rule: Rule) -> str:
    return "allow" if rule.allow else "deny"


# Tokens.


def tokens() -> list[str]:
    """Measure token verification and return the table rows."""
    state_machine, keyring = AuthStateMachine(), Keyring((KEY,), "bench")
    key = new_key(os.urandom, keyring, 0)
    account = StoredAccount("ann", scopes=("read", "write"), version=1)
    state_machine.keys[key.id], state_machine.accounts["ann"] = key, account
    checker = TokenCodec(state_machine, lambda: "bench", (), time.time)
    token = checker.sign(
        account, account.scopes, key=key, keyring=keyring, id="1", client="ann", ttl=3600
    )
    checker.verify(token)
    public = checker._public_keys[key.id]

    def first() -> None:
        checker._identities.clear()
        checker._signed.clear()
        checker.verify(token)

    def alone() -> None:
        joserfc.jwt.decode(token, public, algorithms=[ALGORITHM])

    return [
        measure("auth.verify", first, alone, 1.3, (200, 200)),
        measure(
            "auth.verify.cached", lambda: checker.cached_identity(token), alone, 0.01, (10_000, 200)
        ),
    ]


# Calls.

CALLS = 640
CALL_ROUNDS = 150
"""Many short rounds even out the machine's fluctuating background load."""
IN_FLIGHT = 64


async def open_caller(stack: AsyncExitStack, *, is_protected: bool) -> Callable[[], Awaitable[Any]]:
    """Start a cluster with an echo service, and return a function that calls it from a client."""
    bench = microos.Service("bench")

    @bench.rpc(scope="read" if is_protected else None)
    async def echo(data: bytes) -> bytes:
        return data

    settings = microos.Settings.local(secret=format_key(KEY), cluster=f"bench-{is_protected}")
    settings = settings.replace(kv={"require_data_dir": False})  # The accounts needn't outlive us.
    callee = await stack.enter_async_context(microos.aio.open(bench, settings=settings))
    await callee.wait_ready()
    settings = settings.replace(client=True)
    if is_protected:
        await callee.auth.accounts.create("root", scopes=["microos:admin"])
        secret = await callee.auth.accounts.create("web", scopes=["read"])
        for number in range(100):
            await callee.auth.policy.allow(f"service{number}.*", scope=f"scope{number}")
        await callee.auth.policy.allow("bench.*", scope="read", source="web")
        await callee.auth.policy.set_mode("enforce")
        settings = settings.replace(auth={"client_id": "web", "client_secret": secret})
    caller = await stack.enter_async_context(
        microos.aio.open(microos.Service("web"), settings=settings, seeds=[callee.address])
    )
    await caller.wait_ready()
    return partial(caller.call, echo, bytes(100))


async def calls() -> list[str]:
    """Measure calls with and without access control, and return the table rows."""

    async def repeat(call: Callable[[], Awaitable[Any]], count: int) -> None:
        for _ in range(count):
            await call()

    rows = []
    async with AsyncExitStack() as stack:
        sides = [await open_caller(stack, is_protected=each) for each in (True, False)]
        for name, tasks, count in (("sequential", 1, CALLS // 4), ("64", IN_FLIGHT, CALLS)):
            times: tuple[list[float], list[float]] = [], []
            for _ in range(CALL_ROUNDS):
                for found, call in zip(times, sides, strict=True):
                    started = time.process_time()
                    await asyncio.gather(*(repeat(call, count // tasks) for _ in range(tasks)))
                    found.append((time.process_time() - started) / count * 1e6)
            rows.append(row(f"rpc.token.{name}", *times, 1.05))
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the cost of access control.")
    parser.add_argument("--save", action="store_true", help=f"save the table in {RESULT.name}")
    options = parser.parse_args()
    about = (
        f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, "
        f"load {os.getloadavg()[0]:.1f} at the start, Python {platform.python_version()}, "
        f"casbin {version('casbin')}, joserfc {version('joserfc')}, seed {SEED}"
    )
    head = f"{'claim':<20} {'ours':>11} {'peer':>11} {'ratio':>8} {'goal':>6}"
    text = "\n".join([about, "", head, *decisions(), *tokens(), *asyncio.run(calls()), ""])
    print(text)
    _goals.report(RESULT.stem, text)
    _regressions.compare_runs(text, _previous.run_previous(), _regressions.speeds_against_peers)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
        _chart.save()
    return 0


if __name__ == "__main__":
    sys.exit(main())
