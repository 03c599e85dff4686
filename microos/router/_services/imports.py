"""Which clusters a call may go to, if its service is imported.

Another cluster has other data and other accounts, so its service of the same name isn't a replica
of ours. When a restart sent a few of a customer's items there, they were missing from her cart.

| This cluster | Imports the service | A call without `cluster=` |
|---|---|---|
| has never provided it | from one cluster | goes there |
| has never provided it | from several | goes to one of those with failover, or is refused |
| provides it, or has done so | from any | stays, or goes to one of those with failover |

Failover is the operator's word that a service is stateless. Even then, it only applies to calls
that mean the same everywhere (`router/_calls/call.py`).

Threads: any.
"""

from typing import NamedTuple

from microos.errors import NoMemberError


class ImportRule(NamedTuple):
    """Where the calls to one service go. The default keeps them in this cluster."""

    providers: tuple[str, ...] = ()
    """The peerings that import the service."""
    home: str | None = ""
    """The cluster that has the service's data: "" for our own, or None if we can't tell."""
    failover: tuple[str, ...] = ()
    """The other clusters that a call may go to."""

    @property
    def is_only_imported(self) -> bool:
        """Whether the service is imported, and this cluster has never provided it."""
        return self.home != ""

    def allows(self, cluster: str) -> bool:
        """Return whether a call that names no cluster may go to this one."""
        return cluster in ("", self.home, *self.failover)

    def no_instance_error(self, service: str) -> NoMemberError:
        """Explain why a call has no instance, although another cluster may have one."""
        providers = " or ".join(map(repr, self.providers))
        if self.home is None:
            problem = f"service {service!r} is imported from more than one cluster ({providers})"
        else:
            problem = (
                f"service {service!r} has no live instances in this cluster; start one or, if it "
                f"has permanently moved to {providers}, run `microos forget service {service}`"
            )
        if self.failover:
            why = (
                "only fails over if it has no user or scope, isn't made for a saga or for another "
                "cluster, and hasn't started"
            )
        else:
            why = f"only fails over once you add `--failover {service}` to your `peering add`"
        example = self.providers[0]
        return NoMemberError(
            f"{problem}; to choose a cluster, pass cluster={example!r} (`--in-cluster {example}` "
            f"for `microos call`), because a call {why}",
            reason="none_usable",
        )

    def not_here_error(self, service: str) -> NoMemberError:
        """Explain why a call that names our own cluster has no instance."""
        providers = " and ".join(map(repr, self.providers))
        return NoMemberError(
            f"the call names this cluster, but service {service!r} only runs in {providers}; name "
            "a cluster that runs it, or start an instance here",
            reason="none_usable",
        )


NOT_IMPORTED = ImportRule()
