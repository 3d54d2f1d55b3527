"""What the gateways of one node do together: order, tokens, limits, metrics and the list of clients."""
