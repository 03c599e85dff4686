"""Sockets and links between nodes, with a real and an in-memory network."""
