"""Tests of a node's life cycle, logs and metrics."""
