"""Cron schedules and their ticks. Their replicated state is in `task/_queue/schedules.py`."""
