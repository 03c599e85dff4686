"""Rate-limits wrong passwords without letting a stranger lock an account.

Each failure is charged to several leaky buckets, and an attempt is rejected while one of the
buckets that apply to it is full:

| bucket | stops | doesn't apply to |
|---|---|---|
| account and client | brute force | |
| client | password spraying | familiar clients |
| account | brute force from many addresses | familiar clients; a network's first attempt |

A client is *familiar* to an account once it has logged in to it. A familiar browser is recognized
by its cookie, and is a client of its own even if it shares its address with the attacker. A hard
limit per account would let anyone lock its user out, so an account whose bucket is full still
grants each network one wrong password every ten minutes. Unknown account names are treated like
real ones, so that the limits don't reveal which accounts exist.

Attempts without an address may come from any of an application's users, so one of them must not be
able to use up the attempts of all. Once their client bucket is full, they too get one wrong
password per account every ten minutes, which slows spraying without delaying any other account.

Invariant: a bucket is only deleted after it has drained, so an attacker can't flush the tables.
They are bounded nonetheless, because every entry costs an Argon2 hash and drains within ten
minutes.

Sources: NIST SP 800-63B, "Rate Limiting (Throttling)"; OWASP, "Slow Down Online Guessing Attacks
with Device Cookies".
"""

from collections import OrderedDict
from hashlib import blake2b
from math import ceil

from microos._base import limits
from microos._base.addresses.networks import client_of, network_of
from microos.errors import OverloadedError

FAILURE_BURST = 10
"""The number of failures that a client may have on one account in a burst."""

FAILURE_INTERVAL = 10.0
"""Seconds between the client's further attempts on that account."""

# The same limit for one client's failures on all accounts.
CLIENT_BURST = 50
CLIENT_INTERVAL = 5.0

# The same limit for all clients' failures on one account. A single client can't reach it.
ACCOUNT_BURST = 30
ACCOUNT_INTERVAL = FAILURE_INTERVAL

NETWORK_INTERVAL = 600.0
"""Seconds between a network's failures on an account that has reached its limit."""

UNKNOWN_CLIENT_HINT = " (pass the client's `address`, so that each client has a limit of its own)"

FAMILIAR_MAX = 16
"""The number of familiar clients that are remembered per account."""


class LeakyBuckets:
    """A table of leaky buckets that each hold `burst` failures and leak one every `interval`."""

    def __init__(self, burst: int, interval: float) -> None:
        self._interval = interval
        self._capacity = burst * interval
        self._empty_at: OrderedDict[bytes, float] = OrderedDict()
        """When each bucket will have drained, in the order of their most recent failures."""

    def wait(self, key: object, now: float) -> float:
        """Return the seconds until a bucket has room for another failure, or 0 if it has."""
        level = self._empty_at.get(_digest(key), now) - now
        return max(level + self._interval - self._capacity, 0.0)

    def add(self, key: object, now: float) -> None:
        """Add a failure to a bucket, and delete the least recent buckets if they have drained."""
        digest = _digest(key)
        # Removing the entry and inserting it again moves it to the end of the table.
        empty_at = max(self._empty_at.pop(digest, now), now)
        self._empty_at[digest] = min(empty_at + self._interval, now + self._capacity)
        # Never delete a bucket that hasn't drained, or an attacker could reset it by failing with
        # many other keys. The loop stops at the new entry at the latest.
        while next(iter(self._empty_at.values())) <= now:
            self._empty_at.popitem(last=False)


class GuessLimiter:
    """Tracks one node's failed authentication attempts.

    The methods take an account name in its normalized form, and an `address`: an IP address, any
    other string that identifies the client, or None if the client is unknown.
    """

    def __init__(self) -> None:
        self._pairs = LeakyBuckets(FAILURE_BURST, FAILURE_INTERVAL)
        self._clients = LeakyBuckets(CLIENT_BURST, CLIENT_INTERVAL)
        self._accounts = LeakyBuckets(ACCOUNT_BURST, ACCOUNT_INTERVAL)
        self._networks = LeakyBuckets(1, NETWORK_INTERVAL)
        self._familiar: dict[str, list[bytes]] = {}
        """Each account's familiar clients, most recent first."""

    def check(self, name: str, address: str | None, now: float) -> None:
        """Raise `OverloadedError` if the client must wait before its next attempt."""
        client, network = _identify(address)
        wait = self._pairs.wait((name, client), now)
        if not self.is_familiar(name, address):
            # A full account bucket delays only the networks that have used up their one attempt,
            # and so does the bucket that all unknown clients share.
            network_wait = self._networks.wait((name, network), now)
            account_wait = min(self._accounts.wait(name, now), network_wait)
            client_wait = self._clients.wait(client, now)
            if client is None:
                client_wait = min(client_wait, network_wait)
            wait = max(wait, account_wait, client_wait)
        if wait > 0.0:
            hint = UNKNOWN_CLIENT_HINT if client is None else ""
            raise OverloadedError(
                f"too many failed login attempts; try again in {ceil(wait)} s{hint}",
                reason="rate_limit",
                retry_after=wait,
            )

    def record_failure(self, name: str, address: str | None, now: float) -> None:
        client, network = _identify(address)
        is_account_limited = self._accounts.wait(name, now) > 0
        is_unknown_and_limited = client is None and self._clients.wait(client, now) > 0
        if is_account_limited or is_unknown_and_limited:
            # This was the one attempt that a network is granted despite a full bucket.
            self._networks.add((name, network), now)
        self._accounts.add(name, now)
        self._pairs.add((name, client), now)
        self._clients.add(client, now)

    def is_familiar(self, name: str, address: str | None) -> bool:
        client, _ = _identify(address)
        return _digest(client) in self._familiar.get(name, ())

    def record_success(self, name: str, address: str | None) -> None:
        if address is None:
            return  # The next attempt without an address may come from anyone.
        client, _ = _identify(address)
        digest = _digest(client)
        others = [other for other in self._familiar.pop(name, ()) if other != digest]
        self._familiar[name] = [digest, *others][:FAMILIAR_MAX]
        if len(self._familiar) > limits.ACCOUNTS_MAX:  # Some of the accounts have been deleted.
            del self._familiar[next(iter(self._familiar))]


def _identify(address: str | None) -> tuple[str | None, str | None]:
    """Return the keys of an address's client and network."""
    if address is None:
        return None, None
    return client_of(address), network_of(address)


def _digest(key: object) -> bytes:
    """Return a key of fixed size, because attackers choose the names."""
    return blake2b(ascii(key).encode(), digest_size=16).digest()
