"""Checks of the invariants, one module per subsystem."""
