"""Lists of the product's commands, routes, patterns and examples, for tests that must cover them all."""
