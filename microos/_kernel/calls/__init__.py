"""Drives the RPC core: outgoing calls, handlers, streams and requests to every node."""
