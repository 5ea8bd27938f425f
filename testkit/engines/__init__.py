"""Conformance tests for real and fake engines, and what else the tests of an engine need."""
