"""Converts a Compose project to swarm API requests, with notes on behavior that differs on a swarm.

This package performs no I/O. The client first inspects its local paths and queries the nodes for the others
(see `host_paths`).

    project            requests for a whole project
    service            service specs
    sidecars           services that share another service's namespaces
    mounts             volume, bind and tmpfs mounts
    host_paths         classification of bind mount sources
    resources          networks, configs and secrets
    hooks              lifecycle hooks and job reruns
    unsupported_keys   keys that are ignored or rejected, with the reasons

Every service key is either converted or listed in `unsupported_keys`, so none is dropped silently.
"""
