"""The Engine API for team members, restricted to their teams' stacks."""
