"""Tests of Compose projects."""
