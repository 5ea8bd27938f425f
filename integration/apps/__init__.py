"""Real applications under `shoal up`, and Docker Compose as the reference. `make test-apps` runs these tests."""
