"""Publishes the cluster's changes to the event log."""
