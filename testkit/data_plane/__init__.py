"""Generated network states and reference tables, to check what the data plane computes."""
