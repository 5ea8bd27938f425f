"""Command tables, help, shell completion and CLI plugins."""
