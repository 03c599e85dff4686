"""Hosts on a virtual LAN, with real firewalls, NAT and DNS.

    m1    10.0.0.1, fd00::1 ────────────────────────┐
    m2    172.17.2.2 ── gateway 10.0.0.2 (NAT) ─────┼── bridge
    dns   10.0.0.53, dnsmasq and the default route ─┘

Every command runs in a sandbox (`tests/system/chaos/isolation.py`), so the machine's own network
and files are never changed. Each nftables rule that drops packets counts them, which lets a test
prove that its fault took effect.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.system.chaos.bridge import Bridge
from tests.system.chaos.isolation import TRIAL, sandbox

KERNEL_TRIAL = f"""{TRIAL} ip address add fd00::1/64 dev trial &&
nft 'table inet trial {{
    chain out {{ type nat hook postrouting priority 100; ct state new counter masquerade; }}
}}'
"""
"""Fails unless the kernel also supports IPv6, connection tracking and NAT."""

DNS = "10.0.0.53"

# During an outage a lookup takes longer than any test waits, so a node that blocks on one fails the
# test. The resolver still retransmits every few seconds, and therefore notices when DNS is back.
RESOLV_CONF = f"nameserver {DNS}\n" * 3 + "options timeout:5 attempts:5\n"

LOG_TAIL = 40


class Lan:
    """The hosts of one test, and their processes.

    Args:
        logs: The directory for the log files.
    """

    def __init__(self, bridge: Bridge, logs: Path) -> None:
        self.bridge = bridge
        self.logs = logs
        self.hosts: list[Host] = []
        self.processes: list[subprocess.Popen[str]] = []
        bridge.run(
            """
            mkdir /run/etc /run/records
            cat > /run/etc/resolv.conf
            echo "hosts: files dns" > /run/etc/nsswitch.conf
            for name in resolv.conf nsswitch.conf; do
                # With systemd-resolved, this is a link into /run, which is empty here.
                target=$(readlink -m /etc/$name)
                case $target in /run/*) install -D /dev/null $target;; esac
                mount --bind /run/etc/$name $target
            done
            """,
            RESOLV_CONF,
        )
        self._dns = Host(self, "dns", 53)

    def add_host(self, name: str, *, nat: bool = False, ipv6: bool = False) -> Host:
        self.hosts.append(Host(self, name, len(self.hosts) + 1, nat=nat, ipv6=ipv6))
        return self.hosts[-1]

    def start_dns(self) -> None:
        """Serve the zone `test`, which is empty until `register` adds records."""
        options = "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/test/"
        self._dns.spawn("dns", "dnsmasq", *options.split(), "--hostsdir=/run/records")

    def register(self, *hosts: Host) -> None:
        """Add the hosts' A and AAAA records, and wait until they resolve."""
        for host in hosts:
            records = "".join(f"{address} {host.fqdn}\n" for address in host.addresses)
            self.bridge.run(f"cat > /run/records/{host.name}", records)
            poll = f"until getent hosts {host.fqdn}; do sleep 0.05; done"
            self._dns.run(f"timeout 60 sh -c '{poll}'")

    def dropped(self) -> int:
        """Return the number of packets that the bridge's current rules have dropped."""
        return _count_packets(self.bridge.run("nft list ruleset"))


class Host:
    """A machine with its own network namespace, hostname and in-memory disk.

    Args:
        number: The last part of its addresses.
        nat: Whether it is alone on a private network, behind a gateway that masquerades it.
        ipv6: Whether it has an IPv6 address as well.
    """

    def __init__(
        self, lan: Lan, name: str, number: int, *, nat: bool = False, ipv6: bool = False
    ) -> None:
        self.name = name
        self.fqdn = f"{name}.test"
        self.ip = f"10.0.0.{number}"
        """Its address on the LAN, which behind NAT belongs to the gateway."""
        self.private_ip = f"172.17.{number}.2"
        self.addresses = [self.ip, f"fd00::{number}"] if ipv6 else [self.ip]
        self.disk = f"/run/disks/{name}"
        self._lan = lan
        self._gateway = f"{name}-gateway"
        edge, run = self._gateway if nat else name, lan.bridge.run
        lan.bridge.attach(edge, f"{self.ip}/24")
        run(f"""
            mkdir -p -m 700 {self.disk}
            # Debian and Ubuntu resolve a host's own name to this address.
            printf '127.0.0.1 localhost\\n127.0.1.1 {self.fqdn} {name}\\n' > {self.disk}/hosts
            # Packets for unknown networks vanish, because the DNS server doesn't forward them.
            {"" if self.ip == DNS else f"ip -n {edge} route add default via {DNS}"}
            ip netns exec {edge} sh -c 'echo {int(nat)} > /proc/sys/net/ipv4/ip_forward'
            # With segmentation offload, the bridge would see packets that exceed the MTU.
            ip -n {edge} link set eth0 gso_max_segs 1
            {f"ip -n {edge} address add fd00::{number}/64 dev eth0 nodad" if ipv6 else ""}
        """)
        if nat:
            run(f"""
                ip netns add {name}
                ip -n {edge} link add inside up type veth peer name eth0 netns {name}
                ip -n {edge} address add 172.17.{number}.1/24 dev inside
                ip -n {name} address add {self.private_ip}/24 dev eth0
                ip -n {name} link set eth0 up
                ip -n {name} link set lo up
                ip -n {name} route add default via 172.17.{number}.1
            """)
            self.publish({})

    def run(self, script: str, given: str = "") -> str:
        """Run a shell script in the host's network namespace, and return its output."""
        return self._lan.bridge.run(
            f"nsenter --net=/run/netns/{self.name} sh -ec {shlex.quote(script)}", given
        )

    def spawn(
        self, log: str, *command: str, environment: Mapping[str, str] = {}, capture: bool = False
    ) -> subprocess.Popen[str]:
        """Start a process that writes to the log with the given name.

        Args:
            capture: Whether its standard output goes to a pipe instead.
        """
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
        setup = f"""
            mount --bind {self.disk}/hosts /etc/hosts
            hostname {self.name}
            exec "$@"
        """
        enter = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount", "--uts"]
        with (self._lan.logs / f"{log}.log").open("ab") as file:
            process = subprocess.Popen(
                [*self._lan.bridge.prefix, *enter, "sh", "-ec", setup, "sh", *command],
                env={**inherited, "XDG_RUNTIME_DIR": self.disk, **environment},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if capture else file,
                stderr=file,
                text=True,
            )
        self._lan.processes.append(process)
        return process

    def kill_processes(self) -> None:
        """Kill all processes on this host, and wait until they have exited."""
        self._lan.bridge.run(f"""
            while pids=$(ip netns pids {self.name}) && [ "$pids" ]; do
                kill -KILL $pids || true
            done
        """)

    def allow_only(self, ports: str = "") -> None:
        """Drop all inbound packets, except responses and those for a range of TCP and UDP ports."""
        self._load(
            self.name,
            f"""
            chain input {{
                type filter hook input priority 0
                iifname lo accept
                ct state established,related accept
                {f"meta l4proto {{ tcp, udp }} th dport {ports} accept" if ports else ""}
                meta l4proto {{ tcp, udp }} counter drop
            }}
            """,
        )

    def forget_connections(self) -> None:
        """Silently drop the packets of all TCP connections that are open now, as a stateful
        firewall does after it has lost its state.
        """
        mark_new = "tcp flags & (syn | ack) == syn ct mark set 1"
        self._load(
            self.name,
            f"""
            chain output {{ type filter hook output priority 0; {mark_new}; }}
            chain input {{
                type filter hook input priority 0
                {mark_new}
                iifname eth0 meta l4proto tcp ct mark != 1 counter drop
                iifname eth0 meta l4proto tcp ct state invalid counter drop
            }}
            """,
        )

    def publish(self, ports: Mapping[int, int]) -> None:
        """Forward the gateway's TCP and UDP ports to the host's, like `docker run --publish`.

        As with Docker, the host itself can reach its published ports too (hairpin NAT).
        """
        forwards = "\n".join(
            f"ip daddr {self.ip} meta l4proto {{ tcp, udp }} th dport {outer} "
            f"dnat ip to {self.private_ip}:{inner}"
            for outer, inner in ports.items()
        )
        self._load(
            self._gateway,
            f"""
            chain prerouting {{
                type nat hook prerouting priority -100
                {forwards}
            }}
            chain postrouting {{
                type nat hook postrouting priority 100
                ip saddr {self.private_ip} masquerade fully-random
            }}
            chain input {{ type filter hook input priority 0; drop; }}
            """,
        )

    def dropped(self) -> int:
        """Return the number of packets that the host's current firewall has dropped."""
        return _count_packets(self.run("nft list ruleset"))

    def _load(self, namespace: str, chains: str) -> None:
        ruleset = f"flush ruleset\ntable inet host {{ {chains} }}\n"
        self._lan.bridge.run(f"nsenter --net=/run/netns/{namespace} nft -f -", ruleset)


@contextmanager
def open_lan(logs: Path) -> Iterator[Lan]:
    """Create an empty LAN. On exit, kill its processes and print the end of their logs."""
    processes: list[subprocess.Popen[str]] = []
    try:
        with sandbox() as prefix:
            lan = Lan(Bridge(prefix), logs)
            processes = lan.processes
            yield lan
    finally:
        for process in processes:
            with suppress(BrokenPipeError), process:
                pass  # Leaving the block closes the pipes and waits.
        for log in sorted(logs.glob("*.log")):  # pytest shows this only if the test has failed.
            print(f"--- {log}", *log.read_text().splitlines()[-LOG_TAIL:], sep="\n")


def _count_packets(ruleset: str) -> int:
    return sum(map(int, re.findall(r"counter packets (\d+)", ruleset)))
