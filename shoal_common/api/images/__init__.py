"""Types for the transfer, update and removal of images."""
