"""Checks that the URLs of services lead to the cluster's proxy. The results only inform users."""
