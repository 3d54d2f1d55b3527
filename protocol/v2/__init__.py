"""What gateway and store share of the v2 API: commands, paths and errors."""
