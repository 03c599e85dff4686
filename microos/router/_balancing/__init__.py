"""Tracks the load of each instance, and picks one by it."""
