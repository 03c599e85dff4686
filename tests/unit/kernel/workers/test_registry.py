"""Which processes may share a directory."""

from microos._kernel.workers.registry import ProcessRecord


def first_process(machine: str, network: int, pids: int) -> ProcessRecord:
    return ProcessRecord(
        pid=1,
        pid_namespace=f"{machine} pid:[{pids}]",
        network=f"{machine} net:[{network}]",
        cluster="shop",
        secrets=(),
        services=(),
    )


def test_containers_can_share_a_directory_but_machines_cannot() -> None:
    own = first_process("a", network=1, pids=1)

    assert not own.conflict(first_process("a", network=2, pids=2))
    assert not own.conflict(first_process("a", network=1, pids=2))  # As in a pod.
    assert "another machine" in own.conflict(first_process("b", network=1, pids=1))
    assert "already opened" in own.conflict(own)
