"""A benchmark of one member with many gigabytes of pods."""
