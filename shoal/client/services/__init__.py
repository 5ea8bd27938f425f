"""Service specs built from flags, and Shoal's service options."""
