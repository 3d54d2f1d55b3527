"""Pages for operators: health, metrics and version."""
