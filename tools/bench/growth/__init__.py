"""A benchmark of how costs grow with the number of keys, their bytes, and the number of watches."""
