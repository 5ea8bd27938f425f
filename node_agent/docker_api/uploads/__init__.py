"""Receives the images that team members build. See docs/design/images.md."""
