"""This process and its operating system: platforms, forks, the interpreter, and test runs."""
