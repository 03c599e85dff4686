"""Drives the gossip core: who is in the cluster, and what each member announces."""
