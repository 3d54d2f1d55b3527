"""HTTP/2 as a state machine without a socket, and how requests other than gRPC reach the HTTP application."""
