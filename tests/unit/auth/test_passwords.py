"""The memory that hashing takes, and the proof with which an operator recovers an account."""

import subprocess
import sys

import pytest

from microos._base.limits import KEY_SIZE, MIB
from microos._base.security.keyring import Keyring
from microos.auth._passwords import create_recovery_proof, verify_recovery_proof

HASH_IN_A_THREAD = """
import os
from concurrent.futures import ThreadPoolExecutor
from microos._base.process.platform import resident_memory
from microos.auth._passwords import hash_secret

with ThreadPoolExecutor(1) as pool:
    sizes = []
    for _ in range(3):
        pool.submit(hash_secret, "a password", os.urandom).result()
        sizes.append(resident_memory())
print(sizes[-1] - sizes[0])
"""


@pytest.mark.slow
@pytest.mark.linux("/proc")
def test_hashing_leaves_no_memory_behind_in_its_thread() -> None:
    # This needs a new process, because what the allocator keeps depends on its history.
    growth = int(subprocess.check_output([sys.executable, "-c", HASH_IN_A_THREAD]))

    assert growth < 4 * MIB


def test_a_recovery_proof_is_valid_only_for_its_account_and_its_cluster_secret() -> None:
    ours = Keyring([b"a" * KEY_SIZE], "shop")
    theirs = Keyring([b"b" * KEY_SIZE], "shop")

    proof = create_recovery_proof(ours, "ann", nonce=bytes(12))

    assert verify_recovery_proof(ours, "ann", proof)
    assert not verify_recovery_proof(ours, "eve", proof)
    assert not verify_recovery_proof(theirs, "ann", proof)
