"""Types for membership, maintenance, upgrades, recovery and notifications."""
