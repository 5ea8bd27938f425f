"""Container engine implementations of the interfaces in `worker.interfaces`.

  docker/         dockerd and Podman, through the Docker Engine API
  containerd/     containerd without dockerd

`discovery.py` selects a node's engine, `launcher.py` starts one if none is running, and `lock.py` prevents
other daemons from using it. Tests use a fake engine (`testkit/fakes/memory_engine.py`).
"""
