"""Admits the application's writes, and combines concurrent updates of a key."""
