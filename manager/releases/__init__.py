"""The evidence on a release, and what a rollback would involve. The orchestrator's judge acts on it."""
