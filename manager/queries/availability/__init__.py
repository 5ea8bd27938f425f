"""Which tasks serve, and which may stop or run beside their successors."""
