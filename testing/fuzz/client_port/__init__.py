"""Fuzz targets for the protocols of the client port."""
