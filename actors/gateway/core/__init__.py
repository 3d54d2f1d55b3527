"""Calls, streams, batches and limits: the lowest layer of the gateway, which knows no service."""
