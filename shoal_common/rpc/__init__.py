"""gRPC transport for the RPC contracts, and node identities for mutual TLS."""
