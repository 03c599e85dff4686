"""Keeps the expired events that consumer groups still need, within their shares."""
