"""The command `actdctl`, which needs the extra `actd[cli]` (docs/actdctl.md)."""
