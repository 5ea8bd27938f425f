"""A cluster for machines that can't run containers: real daemons on loopback, whose tasks are processes.

The demo and the smoke tests fall back to it. It isolates nothing, and isn't a feature of Shoal.
"""

ADDRESS_VARIABLE = "LOOPBACK_ADDRESS"
"""The environment variable that tells a daemon, proxy or task which address is its own."""
IMAGE = "localhost/python-script:latest"
"""The only image name that the nodes accept. There is no image behind it."""
