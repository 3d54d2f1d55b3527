"""What `actd init`, `actd join` and the commands around them share: authorities, node directories and the keeper."""
