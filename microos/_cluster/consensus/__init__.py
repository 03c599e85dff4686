"""Drives the Raft core, and lets every node submit commands and read replicated state."""
