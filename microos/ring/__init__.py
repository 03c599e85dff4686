"""Sans-I/O state machines for the hash ring and the replicated key-value store."""
