"""Takeover of /var/run/docker.sock for Docker clients, enabled by `shoald docker-socket take`.

`symlink` redirects the path, `controller` maintains the redirect while the daemon runs, and `systemd` applies
it early during boot. The command is in `node_agent.host_tools.docker_socket`. During a takeover, the engine's
socket is renamed within the same directory, where `EngineAddress.socket` finds it.
"""
