"""Judges releases: whether one has failed, and whether it is undone or held. See `judge`."""
