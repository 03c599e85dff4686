"""The interface that stores and queries rows (`backend.py`), and its implementations."""
