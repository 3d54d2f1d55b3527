"""The backup actor, which writes the log and copies of the store into a bucket."""
