"""`microos overview`, which summarizes the state of the cluster and suggests next steps."""

from typing import TYPE_CHECKING, Any

from microos._cli.derived import custom
from microos._cli.exits import UNAVAILABLE
from microos._cli.target import CommandTarget, print_json, write
from microos.errors import UnauthorizedError, UnavailableError

if TYPE_CHECKING:
    from microos._admin.control.client import ControlClient

PROBLEMS_MAX = 3
"""The number of problems to show. `microos doctor` shows them all."""

NO_NODE_HINTS = """
microos-node                         start a node on this machine
microos overview --node HOST:PORT    connect to a remote node
microos --help                       list all commands"""

NEXT_STEP_HINTS = """
microos top       watch calls and nodes
microos --help    list all commands"""


@custom("overview")
def overview(target: CommandTarget) -> int:
    """Summarize the cluster and its most urgent problems.

    This is the default command. If no node is reachable, the command explains how to start one.
    """
    try:
        with target.client() as client:
            status = client.call("status")
            problems = [each for each in client.call("doctor") if each["level"] != "info"]
            service_count = _count_services(client)
    except UnavailableError as error:
        if target.as_json:
            raise
        # The hints replace the remedy, which is the second half of the message.
        fact, _, _ = str(error).partition("; ")
        write([fact, *NO_NODE_HINTS.splitlines()])
        return UNAVAILABLE

    if target.as_json:
        summary = {name: status[name] for name in ("members_alive", "members_dead", "leader")}
        print_json({**summary, "services": service_count, "problems": problems})
        return 0

    description = _describe(status, service_count)
    write([f"cluster {target.cluster}: {description}"])
    target.render("doctor", problems[:PROBLEMS_MAX])
    if len(problems) > PROBLEMS_MAX:
        write([f"and {len(problems) - PROBLEMS_MAX} more: microos doctor"])
    write(NEXT_STEP_HINTS.splitlines())
    return 0


def _count_services(client: ControlClient) -> int | None:
    """Return the number of services, or None if we may not list them."""
    try:
        return len(client.call("services"))
    except UnauthorizedError:  # Unlike status, the service list requires a token.
        return None


def _describe(status: dict[str, Any], services: int | None) -> str:
    """Return a line such as `3 nodes, 1 dead, 2 services, leader a`."""
    alive = status["members_alive"]
    facts = ["1 node" if alive == 1 else f"{alive} nodes"]
    if status["members_dead"]:
        facts.append(f"{status['members_dead']} dead")
    if services is not None:
        facts.append("1 service" if services == 1 else f"{services} services")
    facts.append(f"leader {status['leader']}" if status["leader"] else "no leader")
    return ", ".join(facts)
