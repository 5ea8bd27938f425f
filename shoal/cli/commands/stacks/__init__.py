"""Commands for stacks."""
