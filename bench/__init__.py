"""Benchmarks, by subject. `make bench-NAME` runs the module NAME of any package, and `results/` has their results.

    availability   failures, pauses, updates, drains and upgrades
    clients        the CLI, the Docker CLI, Compose projects, releases, a large cluster and the console
    consensus      Raft, its storage, and the transports between nodes
    network        load balancing, DNS, encryption and HTTP ingress
    resources      a node's CPU time and memory
    scalability    many nodes, tasks or requests
    storage        volumes, restores, images and logs
    tasks          starting, replacing and adopting tasks

The modules in this directory are shared helpers. A benchmark stays only while the manual or a decision uses it.
"""
