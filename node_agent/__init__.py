"""The `shoald` daemon, which runs on every host and assembles the other packages into a node.

`daemon` is the composition root and injects all dependencies: the engine, data plane, clocks and sockets. No
other module reads global settings or opens its own connections, so each component is testable in isolation.

  main, config              command line and daemon.json
  daemon                    startup, and shutdown in reverse order
  membership/lifecycle      loads swarm membership from the state directory and runs the node
  membership/swarm_node     a swarm node: `worker_component`, plus `manager_component` on managers
  manager_client            connections to the managers
  listeners/                listeners and backends for the Docker API and Prometheus
  docker_api/               the Docker Engine API, and Shoal's additions to it
  containerd_api/           the API for containers, images and volumes on nodes without dockerd
  engine_setup/             container engine selection and setup
  host/                     host disks and processes
  docker_socket/            takeover of /var/run/docker.sock
  gitops/                   stack deployment from Git repositories
  snapshots/                periodic snapshots of the swarm state
  host_tools/               subcommands that run once, such as `shoald doctor`
"""

import sys

# Elsewhere, pip installs the `shoald` command without its dependencies.
if sys.platform != "linux":
    sys.exit(
        "shoald runs only on Linux. Log in to a node and run this command there, or set one up with "
        "`shoal cluster create HOST`"
    )
