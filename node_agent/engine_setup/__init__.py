"""Selection and setup of the container engine."""
