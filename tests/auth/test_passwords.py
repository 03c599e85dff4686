"""The proof with which an operator recovers an account."""

from __future__ import annotations

from microos._base.limits import KEY_SIZE
from microos._security.keyring import Keyring
from microos.auth._passwords import create_recovery_proof, verify_recovery_proof


def test_a_recovery_proof_is_valid_only_for_its_account_and_its_cluster_secret() -> None:
    ours = Keyring([b"a" * KEY_SIZE], "shop")
    theirs = Keyring([b"b" * KEY_SIZE], "shop")

    proof = create_recovery_proof(ours, "ann", nonce=bytes(12))

    assert verify_recovery_proof(ours, "ann", proof)
    assert not verify_recovery_proof(ours, "eve", proof)
    assert not verify_recovery_proof(theirs, "ann", proof)
