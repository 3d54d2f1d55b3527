"""How clients share the limits and queues of a gateway (docs/limits.md)."""
