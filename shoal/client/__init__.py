"""The API client library that the CLI, the console and GitOps share. It does not use a terminal."""
