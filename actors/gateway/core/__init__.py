"""Calls, streams, batches, limits, and what clients have seen. The core knows no service: they register with it."""
