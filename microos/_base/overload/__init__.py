"""Decides from latencies how much to admit: load shedding, and windows for bulk transfers."""
