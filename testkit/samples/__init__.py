"""Generated test data: specs, store objects, cluster settings and usage series."""
