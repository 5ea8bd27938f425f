"""Names and labels for the replicas of a Compose project.

Compose restarts containers, whereas a cluster replaces them. A replica's hostname and anonymous volumes are
therefore named after the replica, not the container. `manager.data.replicas` applies these names.

`replica` is the slot number, or a node identifier for a global service.
"""

import re
from zlib import crc32

from shoal_common.api.network.hostnames import MAX_DNS_LABEL_LENGTH

ANONYMOUS_VOLUMES = "shoal.anonymous-volumes"
"""Service label: a JSON list of the mount targets for which the Compose file names no volume.

It is not part of the mount, because changing a mount replaces the containers.
"""
CONTAINER_NAME_LABEL = "shoal.container-name"
"""Service and container label holding the Compose `container_name`, so that commands can accept that name."""
NO_RESTART_LABEL = "shoal.no-restart"
"""Service label: the Compose file asks for the restart condition `none`, which is also the default."""
COMPOSE_PROJECT_LABEL = "com.docker.compose.project"
RUN_OF = "shoal.run-of"
"""Service label of a one-off job: the service that it was copied from, without the stack prefix."""
RUN_SOURCE = "shoal.run-source"
"""Service label from `service run`: the ID of the service whose data, secrets and login the copy uses."""
DEBUG_OF = "shoal.debug-of"
"""Service label from `exec --image`: the ID of the task that the one-off sidecar joins."""
AUTO_REMOVE = "shoal.auto-remove"
"""Service label of a one-off container that the leader removes once it has exited."""
_MAX_PREFIX_LENGTH = 50


def format_one_off_prefix(service_name: str) -> str:
    """Return the start of the name of a service's one-off job. It leaves room for eight characters."""
    return f"{service_name[:_MAX_PREFIX_LENGTH]}-run-"


def anonymous_volume_name(service_name: str, replica: str, target: str) -> str:
    """Return the name of a replica's anonymous volume, such as `shop_db.1_var-lib-mysql`.

    No service is named like a replica, so the name cannot belong to another service.
    """
    path = re.sub(r"[^A-Za-z0-9_.]+", "-", target).strip("-")
    # `/a-b` and `/a/b` must not share a volume.
    suffix = f"-{crc32(target.encode()):08x}" if re.search(r"[^A-Za-z0-9_./]", target) else ""
    return f"{service_name}.{replica}_{path}{suffix}"


def compose_container_name(project: str, service_name: str, replica: str) -> str:
    """Return the name that Compose gives a replica's container, such as `shop-web-2`."""
    return f"{project}-{service_name.removeprefix(f'{project}_')}-{replica}"


def build_compose_labels(project: str, service_name: str, slot: int) -> dict[str, str]:
    """Return the labels by which tools identify a Compose container.

    `config-hash` is omitted, because `docker compose` manages the containers that have it.
    """
    return {
        COMPOSE_PROJECT_LABEL: project,
        "com.docker.compose.service": service_name.removeprefix(f"{project}_"),
        "com.docker.compose.container-number": str(slot or 1),
        "com.docker.compose.oneoff": "False",
    }


def build_one_off_labels(project: str, service: str) -> dict[str, str]:
    """Return the labels by which tools identify a container from `docker compose run`."""
    return {
        COMPOSE_PROJECT_LABEL: project,
        "com.docker.compose.service": service,
        "com.docker.compose.oneoff": "True",
    }


def default_hostname(project: str, service_name: str, replica: str) -> str:
    """Return `compose_container_name` as a valid DNS label. Java and Erlang, for example, reject other
    hostnames.
    """
    name = compose_container_name(project, service_name, replica)
    label = re.sub(r"[^a-z0-9]", "-", name.lower())
    if len(label) <= MAX_DNS_LABEL_LENGTH:
        return label
    return f"{label[: MAX_DNS_LABEL_LENGTH - 9]}-{crc32(name.encode()):08x}"
