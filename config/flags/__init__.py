"""etcd's flags: their table, their parsers and their precedence."""
