"""Tests of the migration from Docker Swarm."""
