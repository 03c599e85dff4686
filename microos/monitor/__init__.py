"""Health checks, and the health of all services and nodes: `node.monitor`."""
