"""Clocks, durations, timers and backoff."""
