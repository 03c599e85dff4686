"""Puts distance between the hosts of a LAN, by routing their packets through a slow router.

    eu-api ── bridge ── router ── bridge ── us-api
                         │  ▲
                         ▼  │ 40 ms later
                       this script

Many kernels for containers lack netem, so the packets wait in a process, behind a TUN device.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from collections.abc import Mapping
from itertools import permutations
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.system.network.hosts import Host, Lan

ROUND_TRIP = 0.08

TUN_TRIAL = "ip tuntap add delay mode tun"

# From <linux/if_tun.h>.
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001

# A closed port is enough, because the other kernel's reset takes one round trip.
PROBE = """
import socket, sys, timeit
def knock():
    with socket.socket() as probe:
        probe.connect_ex((sys.argv[1], 9))
print(min(timeit.repeat(knock, number=1, repeat=5)))
"""


def separate(lan: Lan, regions: Mapping[Host, str]) -> None:
    """Delay all packets between hosts in different regions."""
    router = lan.add_host("router")
    router.run("""
        ip tuntap add delay mode tun
        ip link set delay up txqueuelen 10000
        ip rule add iif eth0 table 1
        ip route add default dev delay table 1
        echo 1 > /proc/sys/net/ipv4/ip_forward
        # The packets come back from a device that doesn't lead to their sender.
        echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter
    """)
    router.spawn("router", sys.executable, __file__)
    for host, other in permutations(regions, 2):
        if regions[host] != regions[other]:
            host.run(f"ip route add {other.ip} via {router.ip}")


def round_trip(host: Host, other: Host) -> float:
    """Return the shortest of a few round trips between two hosts, in seconds."""
    return float(host.run(f"timeout 60 {sys.executable} -S - {other.ip}", PROBE))


def delay_packets() -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"delay", IFF_TUN))
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select([device], [], [], timeout)
        if readable:
            waiting.append((time.monotonic() + ROUND_TRIP / 2, os.read(device, 65536)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, packet = waiting.popleft()
            os.write(device, packet)


if __name__ == "__main__":
    delay_packets()
