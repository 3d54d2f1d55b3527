"""Proposals, linearizable reads and lease requests, and how a follower forwards them to the leader."""
