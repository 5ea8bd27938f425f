"""A `NetworkMapper` for tests of a node without cluster networks."""

from collections.abc import Sequence

from node_agent.docker_api.http.messages import Json
from node_agent.docker_api.passthrough.cluster_networks import EngineEndpoint, NetworkIdentity
from node_agent.docker_api.passthrough.prune import PruneCriteria
from worker.data_plane.plan.attachment_records import Records


class NoClusterNetworks:
    async def prepare_endpoint(
        self, network: str, settings: Json, *, container: Json
    ) -> EngineEndpoint | None:
        return None

    async def release_endpoints(self, endpoints: Sequence[EngineEndpoint]) -> None:
        return

    async def refresh_attachments(self, *, release_now: bool = False) -> None:
        return

    async def prepare_start(self, container: str) -> None:
        return

    async def forget_released(self, container_id: str, network: str) -> bool:
        return False

    def get_records(self) -> Records:
        return {}

    def find_bridge(self, network: str) -> str | None:
        return None

    def find_network(self, bridge: str) -> NetworkIdentity | None:
        return None

    async def prune(self, request: PruneCriteria) -> Sequence[str]:
        return ()
