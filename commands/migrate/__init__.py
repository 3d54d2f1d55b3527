"""`actd migrate`: from a running etcd to actd, and back."""
