"""Requests that any member can serve.

`failover.py` sends a request to one member after another, in the order that `chooser.py` suggests.
A feature declares a `MemberQuery` (`queries.py`) if the member must respond from current state.
Telemetry, which must not wait for the cluster, calls `AnyMember.ask`.
"""
