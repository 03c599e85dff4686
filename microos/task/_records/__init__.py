"""The records, commands and summaries of tasks, and decoding the values in them."""
