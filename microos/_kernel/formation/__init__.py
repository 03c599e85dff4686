"""Bootstraps, joins and recovers clusters, and decides when a node is ready."""
