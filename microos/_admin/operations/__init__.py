"""The admin operations, one module per topic. `registry.py` explains how to declare one."""
