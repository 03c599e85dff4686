"""The connection between the command line and a node."""
