"""A service's replicas, sidecars, versions and references."""
