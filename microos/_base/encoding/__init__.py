"""Bytes and JSON for the platform's own messages: the protocol codec and stable hashes."""
