"""etcd's KV service."""
