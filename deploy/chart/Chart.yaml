apiVersion: v2
name: actd
description: A distributed, strongly consistent key-value store with etcd's API
version: 0.0.0 # bin/release sets this and appVersion
