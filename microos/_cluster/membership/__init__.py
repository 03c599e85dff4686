"""Drives the gossip core, and decides which members own slots of the ring."""
