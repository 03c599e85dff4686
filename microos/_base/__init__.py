"""The lowest layer: building blocks that need no cluster, such as clocks, codecs, limits and IDs.

| Folder | What it holds |
|---|---|
| `security/` | Authorization decisions and encryption keys. |
| `telemetry/` | The log events, metrics and spans of one process. |
| `values/` | The serialization of the application's values. |
"""
