"""Ports for clients, limits on what connections use, and their shutdown."""
