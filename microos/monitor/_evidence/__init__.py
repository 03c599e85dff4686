"""What each node reports about itself, and the snapshot that collects it for the rules."""
