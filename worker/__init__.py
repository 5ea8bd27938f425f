"""Task execution: creates, starts, monitors and stops the containers assigned to this node.

session.py      connection to a manager, which sends assignments
worker.py       the node's task set; starts one runner per task
runner.py       per-task loop: inspects the container and performs the next action
lifecycle.py    state machine that selects the action (no I/O)
journal.py      state that must survive a daemon restart
interfaces.py   engine and network interfaces
engines/        Docker, Podman and containerd drivers
data_plane/     task networking
"""
