"""Task states and names, as the API reports them."""

from shoal.client.connection.client import Client, Json, get_or_none

PROGRESS_STATES = (
    "",
    "new",
    "allocated",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
)
"""Task states up to and including running, in lifecycle order."""


def is_running(task: Json) -> bool:
    """Return True if the task's container is running, even if it has not yet passed a health check."""
    status = task.get("Status") or {}
    is_up = status.get("State") in ("starting", "running")
    return is_up and bool((status.get("ContainerStatus") or {}).get("ContainerID"))


class NameCache:
    """Fetches and caches service and node names. Returns IDs instead if `resolve` is False."""

    def __init__(self, client: Client, *, resolve: bool) -> None:
        self._client, self._resolve = client, resolve
        self._services: dict[str, Json] = {}
        self._nodes: dict[str, str] = {}

    def get_task_name(self, task: Json) -> str:
        """Return SERVICE.SLOT, or SERVICE.NODE for a global service, as in the Docker CLI."""
        service = self.get_service_name(task.get("ServiceID") or "")
        if task.get("Slot"):
            return f"{service}.{task['Slot']}"
        return f"{service}.{task.get('NodeID') or ''}"

    def get_task_node_name(self, task: Json) -> str:
        """Return the name of the task's node, or "" if the task is unassigned."""
        node_id = str(task.get("NodeID") or "")
        if not node_id or not self._resolve:
            return node_id
        return self.get_node_name(node_id)

    def get_node_name(self, node_id: str) -> str:
        """Return the node's name, or its ID if the node has been removed."""
        if node_id not in self._nodes:
            node = get_or_none(self._client, f"/nodes/{node_id}") or {}
            name = (node.get("Spec") or {}).get("Name")
            hostname = (node.get("Description") or {}).get("Hostname")
            self._nodes[node_id] = name or hostname or node_id
        return self._nodes[node_id]

    def get_service_name(self, service_id: str) -> str:
        if not self._resolve:
            return service_id
        return (self._fetch_service(service_id).get("Spec") or {}).get("Name") or service_id

    def get_ingress_hostnames(self, task: Json) -> list[str]:
        """Return HOSTNAME->PORT for each HTTP ingress route to a running task."""
        if not self._resolve or (task.get("Status") or {}).get("State") != "running":
            return []
        extensions = self._fetch_service(task.get("ServiceID") or "").get("Shoal") or {}
        return [f"{name}->{port}" for name, port in (extensions.get("HostNames") or {}).items()]

    def _fetch_service(self, service_id: str) -> Json:
        """Return the service, or {} if it was removed while its tasks are still stopping."""
        if service_id not in self._services:
            self._services[service_id] = get_or_none(self._client, f"/services/{service_id}") or {}
        return self._services[service_id]


NO_SHELL_HINT = (
    "To debug an image without a shell, an administrator can run `<exec --image busybox TASK>` and look "
    "in /proc/1/root"
)
