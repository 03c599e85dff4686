"""The RPC protocol between two processes, as a sans-I/O state machine."""
