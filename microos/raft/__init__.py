"""Sans-I/O cores for Raft consensus, replicated state machines and cluster bootstrap."""
