"""Commands for teams, users and the audit log."""
