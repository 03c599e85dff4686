"""Sockets, TLS, the wire format, and the links between nodes."""
