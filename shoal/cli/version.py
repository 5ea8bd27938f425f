"""The newest API version that the client supports, as shown by `shoal version`."""

API_VERSION = "1.51"
