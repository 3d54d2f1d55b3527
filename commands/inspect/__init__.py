"""Shows the data on a node's disk."""
