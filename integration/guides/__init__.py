"""The guides, followed in sequence on one cluster. `make test-guides` runs these tests."""
