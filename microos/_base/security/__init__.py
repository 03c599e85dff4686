"""Authorization decisions and encryption keys."""
