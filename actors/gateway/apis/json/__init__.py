"""etcd's JSON gateway: the RPCs as `POST /v3/...`."""
