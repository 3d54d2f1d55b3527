"""The client port: accepts connections, selects their protocol, and limits their number and memory."""
