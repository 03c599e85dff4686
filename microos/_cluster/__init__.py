"""The kernel of a node, which drives the protocol cores on behalf of the public packages."""
