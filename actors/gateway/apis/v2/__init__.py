"""Etcd's v2 API over HTTP."""
