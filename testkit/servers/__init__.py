"""Stand-ins for outside services: DNS providers, a CA, an identity provider, proxies and a faulty registry."""
