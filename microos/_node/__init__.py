"""The `Node` object, and how a process opens, backs up and recovers one."""
