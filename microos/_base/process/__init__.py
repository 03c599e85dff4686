"""This process and its operating system: the differences between platforms, and forks."""
