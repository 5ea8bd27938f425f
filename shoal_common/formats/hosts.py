"""The fixed parts of a container's /etc/hosts, as Docker writes it."""

DEFAULT_HOSTS = """127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::\tip6-localnet
ff00::\tip6-mcastprefix
ff02::1\tip6-allnodes
ff02::2\tip6-allrouters
"""
"""Docker's default /etc/hosts entries."""
HOST_GATEWAY = "host-gateway"
"""Placeholder for the host's address in `--add-host NAME:host-gateway`."""
