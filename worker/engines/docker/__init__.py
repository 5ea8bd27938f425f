"""Engine implementation for dockerd and Podman, using the Docker Engine API.

  engine.py       implements the engine interface
  client.py       HTTP client, with address.py and responses.py
  create.py       builds container create requests, with run_options.py
  states.py       parses API responses, with events.py and logs.py
  podman.py       Podman compatibility, with health_checks.py
  versions.py     feature support by API version

Docker 20.10 and later are supported. A feature that an older version lacks is either emulated or rejected
with an error that names the required version.
"""
