"""One-shot `shoald` subcommands that run as root on a single host.

The daemon imports none of them. They are registered in `node_agent/commands.py`.

  doctor/ purge/ adoption/ recovery/    `shoald doctor`, `purge`, `adopt`, `recover` and others
  docker_socket                         `shoald docker-socket`
  find_daemon                           locates the running shoald and its settings
  engine_journal, engine_settings       state of a dockerd that is leaving or rejoining its swarm
  http_client                           minimal Engine API client
  errors                                error reporting and exit status
"""
