"""The view "Overview": findings, who loads the cluster, what fills it, and slow requests."""
