"""How any node submits to the queue, reads it and waits for it. Start with `store.py`."""
