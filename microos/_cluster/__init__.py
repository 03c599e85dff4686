"""The kernel of a node: drives the protocol cores and offers them to the twelve packages."""
