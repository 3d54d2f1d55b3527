"""Messages, identifiers, errors and wire formats that all other packages use.

Imports none of our other packages. Reads no clock. Does no IO, except that `curve` reads key files.
"""
