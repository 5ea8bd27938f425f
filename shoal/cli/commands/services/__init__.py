"""Commands for services and tasks."""
