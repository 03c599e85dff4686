"""The role of a client or observer, which follows the replicated state without a log.

Start with `group.py`, which explains the design and how the other modules fit together.
"""
