"""Waits for a database to be announced."""

from tests.support.simulator.scenario import Cluster


async def known(cluster: Cluster, database: str, *nodes: int) -> None:
    """Wait until every node sees `database` as healthy on exactly the given nodes."""
    names = {f"n{number}" for number in nodes}

    def is_known() -> bool:
        return all(
            {s.node for s in node.db.all() if (s.database, s.health) == (database, "passing")}
            == names
            for node in cluster.nodes
        )

    await cluster.wait_until(is_known, 30.0, f"all nodes know that {names} serve {database}")
