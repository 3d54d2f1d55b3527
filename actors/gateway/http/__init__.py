"""HTTP pages: health, metrics, version, and etcd's JSON gateway."""
