"""Output formatting for individual commands."""
