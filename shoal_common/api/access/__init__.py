"""Types for accounts, teams, the root CA and host access."""
