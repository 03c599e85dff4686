"""Indexed fields, defaults, and the messages between a table handle and the serving node."""
