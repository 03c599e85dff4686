"""What the features may know about the processes that share a data directory.

`registry.py` is the interface to their records, and `secret_keys.py` compares their web
frameworks' keys. `_hosting/workers/` implements the former, and passes it in with the `Runtime`.
"""
