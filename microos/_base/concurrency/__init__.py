"""Callbacks, context blocks, a resettable event, pooled tasks, and the lock for shared state."""
