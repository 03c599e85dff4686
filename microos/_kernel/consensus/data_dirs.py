"""Decides whether what the Raft log commits will be on a disk.

A voter without a data directory keeps the log in memory. If such voters could commit an entry among
themselves, a restart would erase work that was acknowledged as durable. So a feature calls
`ReplicatedLog.require_data_dirs` before it submits an application's data, and that only returns
once a majority of the voters have data directories. Every quorum then includes one of them.

We refuse the write instead of choosing a directory for the user, because a guessed one would start
an empty cluster in each new container, or after each release by symlink.

Threads: any. The arguments and the results are immutable.
"""

from typing import NamedTuple

from microos._kernel.membership.ring_membership import NO_ADVERT, advert_of
from microos.errors import MicroosError, NoQuorumError, RejectedError, UnavailableError
from microos.gossip.members import GossipMember
from microos.raft.entry import Configuration
from microos.raft.quorum import majority


class VoterDisks(NamedTuple):
    """What gossip says about the voters' data directories, and the objects that it came from."""

    members: tuple[GossipMember, ...]
    configuration: Configuration
    are_enough: bool
    """Whether a majority is known to have data directories, or to have waived them."""
    missing: tuple[str, ...]
    """The names of the voters that lack one, if they are too many for that to be possible.

    While this is empty and `are_enough` is false, we haven't heard from enough voters to tell.
    """
    are_durable: bool
    """Like `are_enough`, but without counting the waivers."""
    are_in_memory: bool
    """Whether so many are known to lack a data directory that `are_durable` can't become true."""

    def error(self, what: str, *, is_promotion_due: bool) -> MicroosError:
        """Return the error for a write of `what`, given that the disks aren't enough."""
        if not self.missing:
            return NoQuorumError(
                f"cannot store {what}, because this node hasn't heard from a majority of the "
                "voters; nothing was stored, so it is safe to retry"
            )
        problem = (
            f"cannot store {what}, because these voters have no data directory, and would lose it "
            f"when they stop: {', '.join(self.missing)}; nothing was stored"
        )
        if is_promotion_due:
            return UnavailableError(
                f"{problem}; retry once the members with a data directory have become voters"
            )
        return RejectedError(
            f"{problem}; give them a data directory with `Settings.load(data_dir=...)`, "
            "MICROOS_DATA_DIR or `microos-node --data-dir`, or accept the loss by setting "
            "`kv.require_data_dir` to false",
            reason="no_data_dir",
        )


def count_voter_disks(
    members: tuple[GossipMember, ...], configuration: Configuration
) -> VoterDisks:
    """Return whether the voters have enough data directories. Cost: O(members)."""
    voters = configuration.voters
    accepted = 0
    durable = 0
    in_memory = 0
    missing = []
    for member in members:
        if member.node_id not in voters or (advert := advert_of(member)) is NO_ADVERT:
            continue
        durable += advert.durable
        in_memory += not advert.durable
        # A voter's waiver covers everyone's writes, so that a client with the default settings
        # works against a test cluster.
        if advert.durable or advert.waives_data_dir:
            accepted += 1
        else:
            missing.append(member.name)

    quorum = majority(len(voters))
    is_hopeless = len(voters) - len(missing) < quorum
    names = tuple(sorted(missing)) if is_hopeless else ()
    are_in_memory = in_memory > 0 and len(voters) - in_memory < quorum
    return VoterDisks(
        members, configuration, accepted >= quorum, names, durable >= quorum, are_in_memory
    )
