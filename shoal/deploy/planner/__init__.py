"""Computes the changes that bring a stack to the state that a manifest describes."""
