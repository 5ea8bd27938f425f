"""OCI runtime spec generation from a task and its image, compatible with Docker 28.5.

`spec.py` assembles the spec from the other modules. All are free of side effects except `host.py`,
`apparmor.py`, `bind_sources.py`, `image_mounts.py`, `devices.discover_devices`, `devices.load_cdi_edits` and
`volumes.populate_volume`, which inspect or prepare the host before the container is created.

Vendored from github.com/moby/profiles (Apache-2.0) on 2026-06-29: `seccomp.json` is Docker's default profile,
unmodified, and `apparmor.profile` has the rules of Docker's AppArmor profile. `make test-security-profiles`
checks both, and the paths, devices and capabilities in `spec.py`, `resources.py` and `security.py`, against
the latest Docker and containerd in Debian.
"""
