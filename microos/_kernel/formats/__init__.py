"""Opens the data directories and backups of earlier formats, by converting them once.

    format 1 ─▶ format1.py ─▶ format2.py ─▶ format3.py ─▶ format4.py ─▶ format 5 and later

Each member converts its own snapshot and the entries after it, and keeps their indexes and terms.
The members agree afterward, wherever their snapshots were taken, because every step obeys one law:
converting the snapshot at index i, and applying the converted entries up to j, gives the converted
snapshot at j. So a step uses neither a clock nor entropy.

Formats 1 and 2 didn't store some details that are only displayed, such as when a waiter asked for a
lock, or the wording and hashes of audit records, so members may differ in those. No node compares
its state with another's, and each audit trail is only checked against itself.

Nothing here imports a feature, whose types keep changing: a step works on plain arrays, or on its
own copies of the old types. A format's module is imported only when there is data for it.
"""
