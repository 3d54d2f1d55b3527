"""The ZeroMQ endpoint for clients."""
