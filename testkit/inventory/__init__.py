"""Lists of the product's commands, routes and examples, for tests that must cover them all."""
