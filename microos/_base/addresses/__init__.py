"""URLs and IP addresses: hiding credentials, building requests and grouping clients."""
