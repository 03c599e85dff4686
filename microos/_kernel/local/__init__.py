"""What one node has by itself: its runtime, background tasks, identity, files and ports."""
