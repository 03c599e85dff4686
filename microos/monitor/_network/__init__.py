"""Tests which nodes can reach each other, at startup and on request."""
