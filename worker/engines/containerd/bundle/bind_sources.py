"""Creation and validation of the host paths that a task bind-mounts."""

import os
from pathlib import Path

from shoal_common.api.specs import Mount
from shoal_common.kernel.mountinfo import find_containing_mount, read_process_mounts
from worker.interfaces import ContainerPlan, EngineError


def prepare_bind_sources(plan: ContainerPlan) -> None:
    """Create bind sources where requested.

    Raises EngineError if a source is missing or does not support the propagation mode.
    """
    for mount in plan.spec.mounts:
        if mount.type == "bind":
            _ensure_source(mount)
            _check_propagation(mount)


def _ensure_source(mount: Mount) -> None:
    """Create the source directory if requested. Raises EngineError with Docker's message if it is missing."""
    if not mount.source.startswith("/"):
        raise EngineError(
            f'invalid mount config for type "bind": invalid mount path: {mount.source!r} mount path must '
            "be absolute"
        )
    if (
        mount.bind_options is not None
        and mount.bind_options.create_mountpoint
        and not os.path.lexists(mount.source)
    ):
        Path(mount.source).mkdir(parents=True, exist_ok=True)
    if not os.path.lexists(mount.source):
        raise EngineError(
            f'invalid mount config for type "bind": bind source path does not exist: {mount.source}',
            code="bind_source_not_found",
            path=mount.source,
        )


def _check_propagation(mount: Mount) -> None:
    """Reject a propagation mode that the host mount does not support.

    runc would fail with a less helpful error.
    """
    propagation = mount.bind_options.propagation.removeprefix("r") if mount.bind_options is not None else ""
    if propagation not in ("shared", "slave"):
        return
    host_mount = find_containing_mount(os.path.realpath(mount.source), read_process_mounts())
    # Optional fields in mountinfo. A slave mount's master can be shared or itself a slave.
    accepted_tags = ("shared:",) if propagation == "shared" else ("shared:", "master:")
    if not any(option.startswith(accepted_tags) for option in host_mount.propagation):
        kind = "shared" if propagation == "shared" else "shared or slave"
        hint = f"mount --make-shared {host_mount.mount_point}"
        raise EngineError(
            f"path {mount.source} is mounted on {host_mount.mount_point} but it is not a {kind} mount. Run "
            f"`{hint}`"
        )
