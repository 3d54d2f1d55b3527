"""HTTP/1.1 connections: their limits, and the way of a request to the application."""
