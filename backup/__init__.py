"""The archive of the continuous backup as a library: its files, what they can restore, and how (docs/backup.md)."""
