"""Container label that delays the container's start until a client attaches."""

START_ON_ATTACH = "shoal.start-on-attach"
"""The node creates the container, then waits for the client (`worker.tasks.start_gate`).

The container's stdin stays open until the client closes its input.
"""
KILL_ON_DISCONNECT = "killOnDisconnect"
"""Parameter of `POST /containers/ID/wait`: the node kills the container if the request ends first."""
