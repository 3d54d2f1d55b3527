"""The requests and responses of the RPCs that only actd has; one module for each service."""
