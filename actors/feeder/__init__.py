"""The feeder: the process that gives a following cluster the entries of etcd or of a backup (docs/decisions/0060)."""
