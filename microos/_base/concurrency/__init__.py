"""Callbacks, a resettable event, pooled tasks, and the lock for state that threads share."""
