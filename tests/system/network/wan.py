"""Puts distance between the hosts of a LAN, by routing their packets through a slow router.

    eu-api ── bridge ── router ── bridge ── us-api
                         │  ▲
                         ▼  │ 40 ms later
                       this script

Many kernels for containers lack netem, so the packets wait in a process, behind a TUN device.
"""

import fcntl
import json
import os
import select
import struct
import sys
import time
from collections.abc import Mapping
from heapq import heappop, heappush
from itertools import permutations
from socket import inet_aton
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.system.network.hosts import Host, Lan

ROUND_TRIP = 0.08

TUN_TRIAL = "ip tuntap add delay mode tun"

# From <linux/if_tun.h>.
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001

ADDRESSES = slice(16, 24)
"""Where an IPv4 packet's source and destination are, after the TUN device's own header."""

# A closed port is enough, because the other kernel's reset takes one round trip.
PROBE = """
import socket, sys, timeit
def knock():
    with socket.socket() as probe:
        probe.connect_ex((sys.argv[1], 9))
print(min(timeit.repeat(knock, number=1, repeat=5)))
"""


def separate(
    lan: Lan, regions: Mapping[Host, str], round_trips: Mapping[tuple[str, str], float] = {}
) -> None:
    """Delay all packets between hosts in different regions, by default to `ROUND_TRIP`."""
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
    delays = {}
    for host, other in permutations(regions, 2):
        pair = (regions[host], regions[other])
        if regions[host] != regions[other]:
            host.run(f"ip route add {other.ip} via {router.ip}")
            seconds = round_trips.get(pair) or round_trips.get(pair[::-1], ROUND_TRIP)
            delays[(inet_aton(host.ip) + inet_aton(other.ip)).hex()] = seconds / 2
    router.spawn("router", sys.executable, __file__, json.dumps(delays))


def round_trip(host: Host, other: Host) -> float:
    """Return the shortest of a few round trips between two hosts, in seconds."""
    return float(host.run(f"timeout 60 {sys.executable} -S - {other.ip}", PROBE))


def check_distance(host: Host, other: Host, seconds: float) -> None:
    from tests.system.network.deployment import eventually  # The router must start quickly.

    def is_as_expected() -> bool:
        measured = round_trip(host, other)
        assert measured >= seconds
        return measured < seconds + 0.02  # A busy machine may need several tries.

    eventually(is_as_expected, f"{host.name} and {other.name} are {seconds} s apart")


def delay_packets(delays: Mapping[str, float]) -> None:
    """Forward each packet after the delay for its two addresses, which are in hexadecimal."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"delay", IFF_TUN))
    waiting: list[tuple[float, bytes]] = []
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select([device], [], [], timeout)
        if readable:
            packet = os.read(device, 65536)
            delay = delays.get(packet[ADDRESSES].hex(), 0.0)
            heappush(waiting, (time.monotonic() + delay, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, packet = heappop(waiting)
            os.write(device, packet)


if __name__ == "__main__":
    delay_packets(json.loads(sys.argv[1]))
