"""Admin operations: their registry, their declarations, and the control socket."""
