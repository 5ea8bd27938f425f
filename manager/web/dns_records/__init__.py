"""Records at DNS providers, and DNS failover. See docs/guides/dns.md."""
