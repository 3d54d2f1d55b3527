"""Takes over the data directories of etcd."""
