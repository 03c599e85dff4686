"""The lowest layer: building blocks that need no cluster, and that several packages share.

A module that only one package uses belongs in that package.

| Module | What it holds |
|---|---|
| `limits.py` | Every size and count limit, with its reason. |
| `ordered_set.py` | A set that iterates in insertion order. |
| `types.py` | IDs, addresses and the source of random numbers. |
| `version.py` | The version of microos. |
| `addresses/` | URLs and IP addresses. |
| `concurrency/` | Callbacks, events, pooled tasks, and the lock for state that threads share. |
| `encoding/` | The codec of protocol messages, and stable hashes. |
| `failures/` | Classifying, naming and unwrapping exceptions, and quoting input in them. |
| `overload/` | Load shedding, and windows for bulk transfers. |
| `process/` | The differences between Linux and macOS, forks, the interpreter and test runs. |
| `python/` | Lazy exports, extras, and the inspection of arguments, signatures and fields. |
| `security/` | Authorization decisions and encryption keys. |
| `telemetry/` | The log events, metrics and spans of one process. |
| `timing/` | Clocks, durations, timers and backoff. |
| `values/` | The serialization of the application's values. |
"""
