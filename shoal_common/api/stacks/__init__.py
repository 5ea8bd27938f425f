"""Types for stacks, Compose projects and their deployments."""
