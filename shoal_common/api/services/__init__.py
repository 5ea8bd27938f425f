"""Types for the options that Shoal adds to services and tasks."""
