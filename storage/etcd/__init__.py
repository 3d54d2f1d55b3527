"""Reads the log and the members of an etcd member, and translates its log entries."""
