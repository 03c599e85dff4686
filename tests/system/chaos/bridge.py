"""A virtual switch that connects network namespaces and drops selected packets.

    n0 ── eth0 10.0.0.1 ┐
    n1 ── eth0 10.0.0.2 ┼── bridge, with rules that drop packets
    …                   ┘

Use it only inside the namespaces of `isolation.py`.
"""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager


class Bridge:
    """The switch. Each of its ports is named after the namespace that it leads to.

    Args:
        prefix: Runs a command in the sandbox. It is empty if this process is already inside.
    """

    def __init__(self, prefix: Sequence[str]) -> None:
        self.prefix = prefix
        self._rules: list[str] = []
        self.run("ip link add bridge up type bridge")

    def attach(self, name: str, *addresses: str) -> None:
        """Create a network namespace whose `eth0` has the given addresses, in CIDR notation."""
        self.run(f"""
            ip netns add {name}
            ip link add name {name} up master bridge type veth peer name eth0 netns {name}
            for address in {" ".join(addresses)}; do
                ip -n {name} address add $address dev eth0
            done
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up
        """)

    @contextmanager
    def dropping(self, rule: str) -> Iterator[None]:
        """Drop the packets that match an nftables expression, except for ARP."""
        self._rules.append(rule)
        self._apply()
        try:
            yield
        finally:
            self._rules.remove(rule)
            self._apply()

    def run(self, script: str, given: str = "") -> str:
        """Run a shell script with the input `given`, and return its output.

        Raises:
            RuntimeError: If one of its commands fails.
        """
        command = [*self.prefix, "sh", "-ec", script]
        done = subprocess.run(command, input=given, text=True, capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{script}: {done.stderr.strip()}")
        return done.stdout

    def _apply(self) -> None:
        drops = "\n".join(f"ether type != arp {rule} counter drop" for rule in self._rules)
        self.run(
            "nft -f -",
            f"""
            table bridge faults
            delete table bridge faults
            table bridge faults {{
                chain forward {{
                    type filter hook forward priority 0
                    {drops}
                }}
            }}
            """,
        )
