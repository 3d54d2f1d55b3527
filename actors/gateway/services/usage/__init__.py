"""Who loads the member, what fills the store, the slow log and the audit log (docs/usage.md)."""
