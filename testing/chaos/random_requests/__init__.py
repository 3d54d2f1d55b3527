"""Random requests to every RPC of etcd's API, and the comparison of their responses with real etcd."""
