"""Support modules for the demo, `examples/cluster.py`."""
