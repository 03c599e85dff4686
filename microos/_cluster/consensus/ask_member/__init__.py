"""Requests that any member can serve, and the choice of a member that works."""
