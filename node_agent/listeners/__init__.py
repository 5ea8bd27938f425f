"""The daemon's API listeners, and the backends that serve them."""
