"""One manager with a thousand simulated workers, and a counter of the work that code does."""
