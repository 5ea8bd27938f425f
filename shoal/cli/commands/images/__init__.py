"""Commands for images, builds and registries."""
