"""Resource-agnostic HTTP server: connections, requests, responses, TLS and routing.

It uses no HTTP library, because it must proxy the engine transparently, including hijacked connections,
half-closed streams and mid-request disconnects (docs/adr/0002-http-edge-without-a-library.md).
"""
