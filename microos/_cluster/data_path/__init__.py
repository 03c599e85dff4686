"""The data path: calls and store operations that run in the application's loop or thread."""
