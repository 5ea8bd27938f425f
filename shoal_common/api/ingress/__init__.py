"""Types for HTTP ingress, its certificates and its DNS records."""
