"""Events and tasks that commit with a transaction, and their relay. Start with `relay.py`."""
