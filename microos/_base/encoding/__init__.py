"""Bytes, text and JSON: the protocol codec, stable hashes, and reading what users have saved."""
