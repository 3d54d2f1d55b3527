"""Txns: their compares, their operations, and the short way for those of Kubernetes."""
