"""Peering: a cluster uses the services and topics that another one has exported to it.

    importing cluster                                           exporting cluster
    caller ─▶ router ─▶ a member (`importer.py`) ─ WebSocket ─▶ any node (`exports.py`) ─▶ router
    event log ◀──────── a member (`copier.py`) ─── POST ──────▶ any node (`exports.py`) ◀─ event log

The clusters share no state, and neither trusts the other. Only the importing side connects.

Source: Consul's cluster peering.
"""
