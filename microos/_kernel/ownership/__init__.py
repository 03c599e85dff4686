"""Decides which members own which slots of the ring, through the Raft log."""
