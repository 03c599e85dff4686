"""Typed endpoints and their callers, on which both services and tasks build."""
