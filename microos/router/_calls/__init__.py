"""One call: its middleware, attempts, hedges and errors. Start with `call.py`."""
