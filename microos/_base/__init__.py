"""Building blocks that don't depend on a cluster: clocks, codecs, limits and IDs."""
