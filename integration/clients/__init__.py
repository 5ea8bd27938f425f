"""Tests of the CLI, and of other clients of the API."""
