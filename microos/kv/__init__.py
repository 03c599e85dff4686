"""The store: typed buckets, replicated in memory or durably through the Raft log."""
