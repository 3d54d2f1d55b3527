"""Checks of the values of flags, and their translation into a configuration; one module for each topic."""
