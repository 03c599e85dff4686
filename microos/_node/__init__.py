"""The `Node` class, and the functions that open, back up and recover a node."""
