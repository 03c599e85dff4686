"""Selects the front ends and roles that a test runs with."""

from collections.abc import Sequence
from itertools import product
from typing import get_args
from zlib import crc32

from tests.support.app import FrontEnd, Role

QUICK: tuple[FrontEnd, Role] = ("asyncio", "client")
"""The combination that `make test` runs. The others carry the marker `matrix`."""


def combinations_for(
    test_name: str,
    front_ends: Sequence[FrontEnd] = get_args(FrontEnd),
    roles: Sequence[Role] = get_args(Role),
    exhaustive: bool = False,
) -> list[tuple[FrontEnd, Role]]:
    """Return the combinations that a test runs with. Takes the arguments of the marker `app`.

    A member costs three times as much as a client, because the ring rebalances when it joins and
    when it leaves. So unless the test is `exhaustive`, one front end runs as a member and the
    others as clients. The test's name selects that front end, which spreads the members over all
    front ends and never changes between runs.
    """
    if exhaustive or len(roles) == 1:
        return list(product(front_ends, roles))
    as_member = front_ends[crc32(test_name.encode()) % len(front_ends)]
    chosen: list[tuple[FrontEnd, Role]] = []
    for front_end in front_ends:
        if front_end != as_member or (front_end, "client") == QUICK:
            chosen.append((front_end, "client"))
        if front_end == as_member:
            chosen.append((front_end, "member"))
    return chosen
