"""Connects the links to the protocols that use them, and reaches nodes behind NAT."""
