"""The main job of Shoal, from end to end. `make test` runs these tests, with or without privileges."""
