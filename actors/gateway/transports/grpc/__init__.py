"""gRPC on HTTP/2 connections."""
