"""Traffic splits for canary releases, and rolling back a version that fails."""
