"""HTTP/1.1 connections: their limits, the way of a request to the application, and WebSockets."""
