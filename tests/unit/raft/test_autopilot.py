"""The autopilot adapts the voters to the cluster and never costs it the majority."""

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Index, NodeId
from microos.raft.autopilot import (
    AutopilotInput,
    LeadershipTransfer,
    ReplicationStatus,
    next_action,
)
from microos.raft.bootstrap import voters_for
from microos.raft.configuration import apply_change, leave_joint, rejection_reason
from microos.raft.entry import Configuration, ConfigurationChange
from microos.raft.health import MemberHealth

NOW = 1000.0
LONG_AGO = 100.0
COMMIT = Index(5000)
ALIVE = MemberHealth("alive", LONG_AGO)
SUSPECT = MemberHealth("suspect", NOW - 1.0)
DEAD = MemberHealth("dead", LONG_AGO)
FRESHLY_DEAD = MemberHealth("dead", NOW - 1.0)
LEFT = MemberHealth("left", NOW - 1.0)
HERE = ReplicationStatus(COMMIT, True, NOW)
LAGGING = ReplicationStatus(Index(1), True, NOW)
SILENT = ReplicationStatus(COMMIT, False, LONG_AGO)


def ids(names: str) -> tuple[NodeId, ...]:
    return tuple(NodeId(name) for name in names)


def view(voters: str, learners: str = "", **members: MemberHealth) -> AutopilotInput:
    """Return the view of leader `a`.

    All nodes are alive and caught up unless `members` says otherwise. A node that has left still
    responds, because it is removed before it stops.
    """
    known = {NodeId(name): ALIVE for name in voters + learners}
    known |= {NodeId(name): member for name, member in members.items()}
    return AutopilotInput(
        now=NOW,
        me=NodeId("a"),
        configuration=Configuration(voters=ids(voters), learners=ids(learners)),
        members=known,
        progress={n: SILENT if m.state == "dead" else HERE for n, m in known.items()},
        commit=COMMIT,
        own_term_committed=True,
        pending=False,
        healthy_since=LONG_AGO,
        dead_after=30.0,
    )


def change(add: str = "", learn: str = "", remove: str = "") -> ConfigurationChange:
    return ConfigurationChange(ids(add), ids(learn), ids(remove))


def test_no_change_is_due_in_a_healthy_group() -> None:
    assert next_action(view("abc")) is None
    assert next_action(view("abc", "d")) is None
    assert next_action(view("abcde", "fg")) is None


def test_no_change_is_due_during_another_one_or_before_the_leader_commits_an_entry() -> None:
    wanting = view("abc", "de")
    joint = msgspec.structs.replace(wanting.configuration, outgoing=ids("ab"))

    assert next_action(wanting) is not None
    for blocked in (
        msgspec.structs.replace(wanting, pending=True),
        msgspec.structs.replace(wanting, own_term_committed=False),
        msgspec.structs.replace(wanting, configuration=joint),
    ):
        assert next_action(blocked) is None


def test_a_leader_that_is_low_on_space_hands_over_without_flapping() -> None:
    low = MemberHealth("alive", LONG_AGO, is_low_on_space=True)
    full = MemberHealth("alive", LONG_AGO, writable=False)
    recent = msgspec.structs.replace(view("abc", a=low, b=low), healthy_since=NOW - 15.0)

    assert next_action(recent) == LeadershipTransfer(NodeId("c"))
    assert next_action(msgspec.structs.replace(recent, transfers_while_low=1)) is None
    assert next_action(view("abc", a=low, b=low, c=full)) is None
    assert next_action(view("abc", a=LEFT, b=low)) == LeadershipTransfer(NodeId("c"))


def test_live_nodes_that_are_not_members_become_learners() -> None:
    assert next_action(view("a", e=ALIVE, d=ALIVE, f=DEAD, g=LEFT)) == change(learn="de")


def test_a_full_group_takes_another_node_only_for_a_lost_one() -> None:
    def full(
        learners: str, **members: MemberHealth
    ) -> ConfigurationChange | LeadershipTransfer | None:
        return next_action(
            msgspec.structs.replace(view("abc", learners, **members), log_replicas=4)
        )

    assert full("d", e=ALIVE, f=ALIVE) is None
    assert full("", e=ALIVE, f=MemberHealth("alive", LONG_AGO - 1.0)) == change(learn="f")
    assert full("d", d=LEFT, e=ALIVE) == change(learn="e")
    assert full("d", c=DEAD, e=ALIVE) == change(learn="e"), "a learner can then replace the voter"
    assert full("d", d=MemberHealth("alive", LONG_AGO, durable=False), e=ALIVE) == change(learn="e")
    assert full("de") == change(remove="e")


def test_learners_that_left_or_are_long_dead_are_removed() -> None:
    assert next_action(view("abc", "def", d=DEAD, e=LEFT, f=FRESHLY_DEAD)) == change(remove="de")


@pytest.mark.parametrize(
    ("voters", "learners", "add"),
    [("a", "b", ""), ("a", "bc", "bc"), ("abc", "d", ""), ("abc", "de", "de"), ("ab", "c", "c")],
)
def test_learners_are_promoted_to_an_odd_number_of_voters(
    voters: str, learners: str, add: str
) -> None:
    assert next_action(view(voters, learners)) == (change(add) if add else None)


def test_only_long_lived_learners_that_have_caught_up_are_promoted() -> None:
    lagging = view("a", "bc")
    late = {**lagging.progress, NodeId("c"): LAGGING}

    assert next_action(msgspec.structs.replace(lagging, progress=late)) is None
    assert next_action(view("a", "bc", c=MemberHealth("alive", NOW - 9.0))) is None
    assert next_action(view("a", "bc", c=MemberHealth("alive", LONG_AGO, durable=False))) is None
    assert next_action(msgspec.structs.replace(view("a", "bc"), healthy_since=NOW - 9.0)) is None


def test_a_long_dead_voter_is_replaced_by_a_learner() -> None:
    assert next_action(view("abc", "d", c=DEAD)) == change("d", remove="c")
    assert next_action(view("abc", "d", c=FRESHLY_DEAD)) is None
    assert next_action(view("abc", c=DEAD)) is None


def test_a_voter_that_still_responds_to_the_leader_is_not_dead() -> None:
    responsive = view("abc", "d", c=DEAD)
    progress = {**responsive.progress, NodeId("c"): HERE}

    assert next_action(msgspec.structs.replace(responsive, progress=progress)) is None


def test_two_dead_of_five_voters_are_removed_if_no_learner_can_replace_them() -> None:
    assert next_action(view("abcde", e=DEAD)) is None
    assert next_action(view("abcde", d=DEAD, e=DEAD)) == change(remove="de")
    assert next_action(view("abcde", "f", d=DEAD, e=DEAD)) == change("f", remove="d")


def test_one_dead_of_four_voters_is_removed() -> None:
    restless = msgspec.structs.replace(view("abcd", d=DEAD), healthy_since=NOW - 1.0)

    assert next_action(restless) == change(remove="d")


def test_a_voter_that_left_is_replaced_immediately() -> None:
    fresh = msgspec.structs.replace(view("abc", "d", c=LEFT), healthy_since=NOW - 1.0)

    assert next_action(fresh) == change("d", remove="c")
    assert next_action(view("ab", b=LEFT)) == change(remove="b")
    assert next_action(view("abcde", e=LEFT)) == change(learn="d", remove="e")


def test_three_voters_shrink_to_one_as_nodes_leave() -> None:
    assert next_action(view("abc", c=LEFT)) == change(learn="b", remove="c")
    assert next_action(view("a", "b", b=LEFT)) == change(remove="b")
    assert next_action(view("a")) is None


def test_a_leaving_leader_transfers_to_the_voter_with_the_longest_log() -> None:
    leaving = view("abc", a=LEFT)
    behind = {**leaving.progress, NodeId("b"): ReplicationStatus(Index(4999), True, NOW)}

    assert next_action(leaving) == LeadershipTransfer(NodeId("b"))
    assert next_action(msgspec.structs.replace(leaving, progress=behind)) == LeadershipTransfer(
        NodeId("c")
    )


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
def test_a_leader_that_cannot_reach_a_live_voter_lets_another_one_lead() -> None:
    current = view("abc", c=MemberHealth("alive", LONG_AGO, linked=False))
    assert next_action(current) is None  # It still responds.

    progress = {**current.progress, NodeId("c"): SILENT}
    current = msgspec.structs.replace(current, progress=progress)
    assert next_action(current) == LeadershipTransfer(NodeId("b"))
    assert next_action(msgspec.structs.replace(current, healthy_since=NOW - 29.0)) is None

    # The disk of `c` hangs, `c` is dead, or it was partitioned and has only just returned.
    for member in (ALIVE, FRESHLY_DEAD, MemberHealth("alive", NOW - 9.0, linked=False)):
        members = {**current.members, NodeId("c"): member}
        assert next_action(msgspec.structs.replace(current, members=members)) is None


@pytest.mark.parametrize(
    ("leader", "successor"), [("a", "c"), ("c", "d"), ("d", "e"), ("e", "a"), ("b", "c")]
)
def test_the_next_leader_is_in_the_same_region_and_each_gets_a_turn(
    leader: str, successor: str
) -> None:
    zones = {"a": "eu/a", "b": "us/a", "c": "eu/b", "d": "eu/c", "e": "eu/d"}
    members = {name: MemberHealth("alive", LONG_AGO, zone=zone) for name, zone in zones.items()}
    members[leader] = MemberHealth("left", NOW, zone=zones[leader])
    current = msgspec.structs.replace(view("abcde", "", **members), me=NodeId(leader))
    assert next_action(current) == LeadershipTransfer(NodeId(successor))


def test_a_single_voter_that_leaves_is_replaced_by_a_learner() -> None:
    assert next_action(view("a", "bc", a=LEFT)) == change("b", remove="a")
    assert next_action(view("a", a=LEFT)) is None


STOPPED = MemberHealth("stopped", NOW - 1.0)
IN_MEMORY = MemberHealth("alive", LONG_AGO, durable=False)


def test_a_stopped_voter_keeps_its_vote_until_it_counts_as_dead() -> None:
    assert next_action(view("abc", "d", c=STOPPED)) is None
    stopped_for_long = view("abc", "d", c=MemberHealth("stopped", LONG_AGO))
    assert next_action(stopped_for_long) is None  # The node still responds to the leader.
    silent = {**stopped_for_long.progress, NodeId("c"): SILENT}

    assert next_action(msgspec.structs.replace(stopped_for_long, progress=silent)) == change(
        "d", remove="c"
    )


def test_a_stopped_voter_is_replaced_if_the_others_are_not_a_majority() -> None:
    assert next_action(view("a", "b", a=STOPPED)) == change("b", learn="a")
    assert next_action(view("abc", "d", b=STOPPED, c=STOPPED)) == change("d", learn="b")
    assert next_action(view("abc", b=STOPPED, c=STOPPED)) is None


def test_a_node_without_data_directory_never_replaces_one_with() -> None:
    assert next_action(view("abc", "d", c=DEAD, d=IN_MEMORY)) is None
    assert next_action(view("a", "bc", b=IN_MEMORY, c=IN_MEMORY)) is None
    assert next_action(view("a", "b", a=STOPPED, b=IN_MEMORY)) is None
    # The only node with a data directory is decommissioned.
    assert next_action(view("a", "b", a=LEFT, b=IN_MEMORY)) == change("b", remove="a")


def test_votes_move_to_the_nodes_with_a_data_directory() -> None:
    current = view("abc", "def", a=IN_MEMORY, b=IN_MEMORY, c=IN_MEMORY, f=IN_MEMORY)

    steps = [next_action(current)]
    while (decision := next_action(current)) is not None:
        steps.append(decision)
        if isinstance(decision, LeadershipTransfer):
            current = msgspec.structs.replace(current, me=decision.to)
        else:
            current = msgspec.structs.replace(current, configuration=after(current, decision))

    assert current.configuration.voters == ("d",)
    assert LeadershipTransfer(NodeId("d")) in steps
    alone = view("a", "b", a=IN_MEMORY)
    assert next_action(alone) == change("b", learn="a")


def test_other_zones_and_hosts_are_preferred_then_the_longest_uptime() -> None:
    def at(zone: str, host: str, since: float = LONG_AGO) -> MemberHealth:
        return MemberHealth("alive", since, zone=zone, host=host)

    a, same_zone, same_host, elsewhere = at("1", "x"), at("1", "y"), at("", "x"), at("2", "z")
    older = at("2", "z", LONG_AGO - 1.0)

    grown = next_action(
        view("a", "bcde", a=a, b=same_zone, c=same_host, d=elsewhere, e=at("3", "w"))
    )
    assert grown == change("bcde")
    three = msgspec.structs.replace(
        view("a", "bcde", a=a, b=same_zone, c=same_host, d=elsewhere, e=older), desired=3
    )
    assert next_action(three) == change("ce")
    hosts = view("a", "bcd", a=at("", "x"), b=at("", "x", 0.0), c=at("", "y"), d=at("", "z"))
    assert next_action(msgspec.structs.replace(hosts, desired=3)) == change("cd")
    assert next_action(view("abc", "d", a=a, b=same_zone, c=at("3", "w"), d=elsewhere)) == change(
        "d", learn="b"
    )


def test_no_region_has_more_voters_than_necessary() -> None:
    def at(zone: str) -> MemberHealth:
        return MemberHealth("alive", LONG_AGO, zone=zone)

    eu = {name: at(f"eu/{name}") for name in "abcd"}
    us = {name: at("us/a") for name in "efg"}

    assert next_action(view("abcde", "fg", **eu, **us)) == change("f", learn="b")
    assert next_action(view("abcef", "dg", **eu, **us)) is None, (
        "one of two regions must have three"
    )
    assert next_action(view("abcef", "dgh", **eu, **us, h=at("asia/a"))) == change("h", learn="b")


def test_a_region_without_a_replica_of_the_log_gets_one_and_then_a_voter() -> None:
    zones = {name: "eu" if name < "e" else "us" for name in "abcdefg"}
    nodes = {name: MemberHealth("alive", LONG_AGO, zone=zone) for name, zone in zones.items()}
    current = msgspec.structs.replace(view("abc", "d", **nodes), log_replicas=4)

    assert settled(current) == Configuration(voters=ids("ace"), learners=ids("f"))


def test_replicas_of_the_log_are_spread_over_the_zones_of_a_region() -> None:
    zones = {name: "eu/a" if name < "f" else "eu/b" for name in NODES}
    nodes = {name: MemberHealth("alive", LONG_AGO, zone=zone) for name, zone in zones.items()}
    current = msgspec.structs.replace(view("abc", "de", **nodes), log_replicas=5, desired=3)

    assert settled(current) == Configuration(voters=ids("acf"), learners=ids("bg"))


def test_a_fixed_number_of_voters_is_kept() -> None:
    three = msgspec.structs.replace(view("abcde"), desired=3)

    assert next_action(three) == change(learn="de")
    assert next_action(msgspec.structs.replace(view("abc", "de"), desired=3)) is None


def test_the_leader_never_demotes_itself() -> None:
    led_by_the_last = msgspec.structs.replace(view("abcde"), desired=3, me=NodeId("e"))

    assert next_action(led_by_the_last) == change(learn="cd")


def test_no_change_is_due_without_a_majority() -> None:
    assert next_action(view("abc", "de", b=DEAD, c=DEAD)) is None


NODES = "abcdefgh"
_members = st.sampled_from([ALIVE, ALIVE, ALIVE, SUSPECT, DEAD, DEAD, FRESHLY_DEAD, STOPPED, LEFT])
_durable = st.sampled_from([True, True, True, False, None])
_zones = st.sampled_from(["", "1", "2/a", "2/b"])


@st.composite
def views(draw: st.DrawFn, *, stable: bool = False) -> AutopilotInput:
    """Draw a group led by `a`. With `stable`, every node is either caught up or long gone."""
    roles = {name: draw(st.sampled_from(["voter", "voter", "learner", "none"])) for name in NODES}
    roles["a"] = "voter"
    base = view(
        "".join(n for n in NODES if roles[n] == "voter"),
        "".join(n for n in NODES if roles[n] == "learner"),
        **{
            n: draw(st.sampled_from([ALIVE, ALIVE, DEAD, LEFT]) if stable else _members)
            for n in NODES
        },
    )
    members = {**base.members, NodeId("a"): ALIVE}
    durable = st.booleans() if stable else _durable
    members = {
        n: msgspec.structs.replace(m, durable=draw(durable), zone=draw(_zones), host=draw(_zones))
        for n, m in members.items()
    }
    desired = draw(st.sampled_from([0, 0, 1, 3, 5]))
    if stable:
        progress_by_node = {n: HERE if m.state == "alive" else SILENT for n, m in members.items()}
        return msgspec.structs.replace(
            base, members=members, desired=desired, progress=progress_by_node
        )
    state = draw(st.sampled_from(["alive", "alive", "stopped", "left"]))
    members[NodeId("a")] = msgspec.structs.replace(members[NodeId("a")], state=state)
    progress = {n: draw(st.sampled_from([HERE, HERE, HERE, LAGGING, SILENT])) for n in members}
    return msgspec.structs.replace(
        base,
        members=members,
        progress=progress,
        desired=desired,
        healthy_since=draw(st.sampled_from([LONG_AGO, NOW - 1.0])),
    )


def after(current: AutopilotInput, decision: ConfigurationChange) -> Configuration:
    assert rejection_reason(current.configuration, decision) == ""
    return leave_joint(apply_change(current.configuration, decision))


def settled(current: AutopilotInput) -> Configuration:
    """Return the configuration after all changes that are due."""
    for _ in range(5):
        decision = next_action(current)
        if isinstance(decision, ConfigurationChange):
            current = msgspec.structs.replace(current, configuration=after(current, decision))
    assert next_action(current) is None
    return current.configuration


def usable(current: AutopilotInput, nodes: Sequence[NodeId]) -> list[NodeId]:
    """Return the nodes that are live, caught up and not leaving."""
    return [
        node
        for node in nodes
        if current.members[node].state in ("alive", "suspect")
        and (node == current.me or current.progress[node] == HERE)
    ]


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=150, deadline=None)
@given(views())
def test_no_change_removes_the_majority_or_the_leader(current: AutopilotInput) -> None:
    decision = next_action(current)

    me = current.members[current.me]
    if isinstance(decision, LeadershipTransfer):
        assert me.state in ("stopped", "left") or not me.durable
        assert usable(current, [decision.to])
    if isinstance(decision, ConfigurationChange):
        old, new = current.configuration.voters, after(current, decision).voters
        assert new == old or 2 * len(usable(current, new)) > len(new)
        assert len(usable(current, [n for n in old if n not in new])) <= max(1, (len(old) - 1) // 2)
        assert current.me in new or me.state in ("stopped", "left") or not me.durable
        assert len(usable(current, decision.add_voters)) == len(decision.add_voters)
        kept = [current.members[n] for n in old if n in new]
        if any(member.durable for member in kept):
            assert all(current.members[node].durable for node in decision.add_voters)
        assert len(new) <= max(5, len(old))


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=100, deadline=None)
@given(views(stable=True))
def test_every_group_with_a_majority_converges(current: AutopilotInput) -> None:
    initial_voters = current.configuration.voters
    for _ in range(24):
        decision = next_action(current)
        if decision is None:
            break
        if isinstance(decision, LeadershipTransfer):
            assert not current.members[current.me].durable
            current = msgspec.structs.replace(current, me=decision.to)
        else:
            current = msgspec.structs.replace(current, configuration=after(current, decision))
    assert next_action(current) is None
    if 2 * len(usable(current, initial_voters)) <= len(initial_voters):
        assert current.configuration.voters == initial_voters
        return

    alive = [node for node, member in current.members.items() if member.state == "alive"]
    voters, learners = current.configuration.voters, current.configuration.learners
    dead = [node for node in voters if node not in alive]
    assert sorted((*voters, *learners)) == sorted((*alive, *dead))
    eligible = [node for node in alive if current.members[node].durable] or alive
    assert {*voters} <= {*eligible, *dead}
    assert len(voters) == voters_for(len(eligible) + len(dead), current.desired)
    if dead:  # Kept, because no node could replace it.
        assert len(dead) == 1
        assert not {*learners} & {*eligible}
        assert current.members[dead[0]].state == "dead"
