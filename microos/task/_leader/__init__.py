"""What the Raft leader does for the queue, which has no clock and can't publish events."""
