"""Docker Engine API emulation for tasks on containerd, used on nodes without dockerd.

containerd's own API is lower-level: for example, it starts processes but does not store logs. These modules
serve the container, image, volume and host endpoints, so that `docker ps`, `exec` and `logs` work as on other
nodes. Other requests are proxied to the host's dockerd, if there is one.
"""
