"""The join token: the only thing that a new machine needs to join a cluster.

    mo1.lqRzaG9wrjEwLjAuMC41Ojc5NDbEIH…      base64url of a MessagePack array

It contains the key of the node that has created it. So the new machine recognises its cluster
before it knows any secret of it. The cluster stores only the SHA-256 of the token's secret.
"""

from __future__ import annotations

import base64
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.types import parse_address

PREFIX = "mo1."

SECRET_SIZE = 16
"""[bytes]"""


class JoinToken(msgspec.Struct, frozen=True, array_like=True):
    """The parts of a join token."""

    label: Annotated[str, msgspec.Meta(min_length=1, max_length=limits.LABEL_LENGTH)]
    """Of the cluster."""
    address: str
    """HOST:PORT of the node that has created the token."""
    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    """The public key in the certificates of this node."""
    secret: Annotated[bytes, msgspec.Meta(min_length=SECRET_SIZE, max_length=SECRET_SIZE)]

    def __str__(self) -> str:
        """Return the text that `parse_token` reads."""
        data = msgspec.msgpack.encode(self)
        return PREFIX + base64.urlsafe_b64encode(data).decode().rstrip("=")

    def __repr__(self) -> str:
        return f"<JoinToken of {self.label} at {self.address}>"


def parse_token(text: str) -> JoinToken:
    """Return the parts of a join token.

    Raises:
        ValueError: It is not one. The message is one line and shows no part of it.
    """
    try:
        if not text.startswith(PREFIX):
            raise ValueError
        data = text.removeprefix(PREFIX)
        padded = data + "=" * (-len(data) % 4)
        token = msgspec.msgpack.decode(base64.urlsafe_b64decode(padded), type=JoinToken)
        parse_address(token.address)
    except (ValueError, msgspec.MsgspecError):
        raise ValueError(
            f"expected a join token, found a text of {len(text)} characters; create one with "
            "`microos cluster token`"
        ) from None
    return token
