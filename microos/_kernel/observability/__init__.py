"""What a node reports: its diagnostic events, statistics, denials and engines' health."""
