"""Types for addresses, endpoints and the WireGuard mesh."""
