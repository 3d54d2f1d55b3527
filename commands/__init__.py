"""The command `actd` and its subcommands."""
