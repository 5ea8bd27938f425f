"""Commands for Compose projects."""
