"""Builds the files of a release: wheels, Debian package, image, Helm chart, SBOM and checksums."""
