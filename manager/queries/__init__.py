"""Rules that several controllers share, as pure functions of a snapshot. Applying the log uses none."""
