"""Tests of the orchestration of services."""
