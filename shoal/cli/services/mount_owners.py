"""Explains a task that failed with "Permission denied" by the owner of a directory that it mounts.

The plan can't always predict that, because an image's user is unknown until a node has pulled the image. The
failed container has both facts.
"""

import re
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from itertools import islice

from shoal.client.connection.client import Client, Json
from shoal.client.errors import CliError
from shoal.deploy.project.files.notes import describe_write_access, suggest_chown
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL
from shoal_common.api.stacks.project_files import Entry
from shoal_common.text.escape import escape_control_chars
from stack_specs.names import NAMESPACE_LABEL

_DENIED = re.compile(rb"permission denied|not writable|not permitted|EACCES|AccessDenied", re.IGNORECASE)
_HEADER_BYTES = 8192
"""Enough for the first two entries of an archive."""


def explain_denied_writes(client: Client, task_id: str) -> list[str]:
    """Return a sentence for each directory that the failed task's user can't write to."""
    with suppress(CliError, OSError):  # the container or its node may be gone, and this is only a hint
        task = client.get(f"/tasks/{task_id}")
        if task["Status"].get("State") in ("failed", "complete"):  # some servers give up with 0
            return [*map(escape_control_chars, _iter_explanations(client, task))]
    return []


def fetch_container_user(client: Client, service: str) -> str:
    """Return the user of one of the service's containers, or an empty string."""
    with suppress(CliError, OSError):
        for task in client.list("/tasks", {"service": [service], "desired-state": ["running"]}):
            if container := (task["Status"].get("ContainerStatus") or {}).get("ContainerID"):
                return escape_control_chars(
                    client.get(f"/containers/{container}/json")["Config"].get("User") or ""
                )
    return ""


def _iter_explanations(client: Client, task: Json) -> Iterator[str]:
    container = (task["Status"].get("ContainerStatus") or {}).get("ContainerID")
    spec = (task.get("Spec") or {}).get("ContainerSpec") or {}
    mounts = [mount for mount in spec.get("Mounts") or () if not mount.get("ReadOnly")]
    if not container or not mounts:
        return
    with client.stream(f"/tasks/{task['ID']}/logs", {"stdout": True, "stderr": True, "tail": 50}) as log:
        if not _DENIED.search(log.read()):
            return
    user = client.get(f"/containers/{container}/json")["Config"].get("User") or ""
    service = client.get(f"/services/{task['ServiceID']}")["Spec"]
    project = (service.get("Labels") or {}).get(NAMESPACE_LABEL, "")
    name = service["Name"].removeprefix(f"{project}_")
    for mount in (mount for mount in mounts if mount["Type"] in ("bind", "volume")):
        target, entries = mount["Target"], _read_first_entries(client, container, mount["Target"])
        if not entries or not entries[0].isdir():
            continue
        top = entries[0]
        if not (
            text := describe_write_access(
                name, user, target, Entry(b"", "directory", top.mode, top.uid, top.gid)
            )
        ):
            continue
        # Whatever else is in a host's directory or a named volume may need its present owner.
        is_uploaded = DIRECTORY_LABEL in ((mount.get("VolumeOptions") or {}).get("Labels") or {})
        if (is_uploaded or len(entries) == 1) and project:
            chown = suggest_chown(name, user, target)
            text += f". If it needs to, run `{chown}` in the directory of project {project}"
        yield text


def _read_first_entries(client: Client, container: str, path: str) -> list[tarfile.TarInfo]:
    """Return the path's own entry, and one of its children. Only an archive has the owner."""
    head, entries = b"", []
    with client.stream(f"/containers/{container}/archive", {"path": path}) as response:
        while len(head) < _HEADER_BYTES and (chunk := response.read1()):
            head += chunk
    with suppress(tarfile.TarError), tarfile.open(fileobj=BytesIO(head), mode="r:") as archive:
        entries = [*islice(archive, 2)]
    return entries
