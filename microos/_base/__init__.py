"""Building blocks that know nothing about clusters: clocks, codecs, limits and ids."""
