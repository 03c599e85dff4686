"""Parses durations in Go's notation, such as `500ms` or `1h30m`."""

import re

UNITS = {"d": 86_400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
"""The length of each unit in seconds."""

_PART = r"(\d+(?:\.\d+)?)(ms|us|d|h|m|s)"


def duration_seconds(text: str) -> float | None:
    """Parse a duration such as `1m30s` into seconds, or return None if it isn't one."""
    if not re.fullmatch(f"(?:{_PART})+", text):
        return None
    return sum(float(number) * UNITS[unit] for number, unit in re.findall(_PART, text))
