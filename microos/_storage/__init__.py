"""The write-ahead log, snapshots and small files, with protection against disk failures."""
