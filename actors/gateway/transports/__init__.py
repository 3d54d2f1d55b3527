"""The top layer of the gateway: turns the bytes of connections into calls and streams, and back."""
