"""A declared task function: its options, its code, and what it can use while it runs."""
