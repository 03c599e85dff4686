"""Issues tokens, without a node."""

import json
from base64 import urlsafe_b64decode
from random import Random
from typing import Any

from microos._base.security.keyring import Keyring
from microos.auth._messages import SigningKey, StoredAccount
from microos.auth._state_machine import AuthStateMachine
from microos.auth._tokens import TokenCodec, _encode, _private_key, decrypt_key, new_key

ISSUER = "shop:01"
NOW = 1_700_000_000
KEYRING = Keyring((b"k" * 32,), "shop")


class Issuer:
    """A cluster with an account and a signing key."""

    def __init__(self, key_number: int = 0) -> None:
        self.state_machine = AuthStateMachine()
        self.account = StoredAccount("ann", scopes=("read",), version=1)
        self.state_machine.accounts["ann"] = self.account
        self.key = self.add_key(key_number)
        self.now = float(NOW)
        self.tokens = TokenCodec(self.state_machine, lambda: ISSUER, ["orders"], lambda: self.now)

    def add_key(self, number: int) -> SigningKey:
        key = new_key(Random(number).randbytes, KEYRING, NOW)
        self.state_machine.keys[key.id] = key
        return key

    def token(self, **options: Any) -> str:
        options = {"id": "t1", "client": "ann", "ttl": 900, **options}
        return self.tokens.sign(self.account, ["read"], key=self.key, keyring=KEYRING, **options)

    def signed(self, header: dict[str, Any] | None = None, **claims: Any) -> str:
        """Return a correctly signed token with modified claims or header."""
        head, body, _ = self.token().split(".")
        seed = decrypt_key(self.key, KEYRING)
        return _encode(
            {**part(head), **(header or {})}, {**part(body), **claims}, _private_key(seed)
        )


def part(data: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(urlsafe_b64decode(data + "=="))
    return found
