"""etcd's Auth service: logins, passwords and tokens."""
