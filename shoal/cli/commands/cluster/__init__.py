"""Commands that create, check, back up and upgrade a cluster."""
