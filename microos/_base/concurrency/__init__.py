"""Callbacks, pooled tasks, and the lock for state that threads share."""
