"""Helpers for Python itself: lazy exports, extras, signatures, fields and internals."""
