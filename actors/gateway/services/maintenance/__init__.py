"""etcd's Maintenance service, and the periodic tasks: auto-compaction and hash checks."""
