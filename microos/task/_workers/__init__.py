"""A node's task worker, which takes assignments, runs attempts and reports their outcomes."""
