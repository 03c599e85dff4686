"""The node that serves a database: its endpoints, and the logic that all backends share."""
