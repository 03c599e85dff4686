"""A running task's steps and compensations, which `task/_queue/sagas.py` stores and releases."""
