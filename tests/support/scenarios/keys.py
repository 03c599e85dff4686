"""Cluster secrets, and the IDs of the keys that sign tokens."""

from base64 import b64encode

from microos import Node
from microos.settings import Settings


def key_ids(node: Node) -> set[str]:
    return {key["kid"] for key in node.auth.keys()["keys"]}


A = b64encode(b"a" * 32).decode()
B = b64encode(b"b" * 32).decode()


def encrypted(*secrets: str) -> Settings:
    return Settings.local(secret=",".join(secrets or (A,)))
