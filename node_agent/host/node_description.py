"""The full node description sent to the managers: the inventory plus TLS and WireGuard status."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from shoal_common.aio.watched_value import WatchedValue, wait_any_change
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.reports import NodeDescription, TLSInfo
from shoal_common.rpc.identity import Identity, find_issuer


def build_tls_info(identity: Identity) -> TLSInfo:
    """Return the node's trust root and certificate issuer, which track the progress of a CA rotation."""
    issuer = find_issuer(identity)
    if issuer is None:
        return TLSInfo(trust_root=identity.roots)
    return TLSInfo(
        trust_root=identity.roots,
        cert_issuer_subject=issuer.subject,
        cert_issuer_public_key=issuer.public_key,
    )


class NodeDescriptionMerger:
    """Merges the inventory, TLS info and WireGuard status into `value`. `run` keeps it current."""

    def __init__(
        self,
        description: WatchedValue[NodeDescription],
        identity: WatchedValue[Identity],
        wireguard: WatchedValue[WireGuardStatus | None] | None = None,
    ) -> None:
        """`wireguard` is the device status, if the swarm uses a WireGuard mesh."""
        self._description = description
        self._identity = identity
        self._wireguard = wireguard or WatchedValue(None)
        self.value = WatchedValue(self._merge())

    def _merge(self) -> NodeDescription:
        return replace(
            self._description.value,
            tls_info=build_tls_info(self._identity.value),
            wireguard=self._wireguard.value,
        )

    async def run(self) -> None:
        sources: Sequence[WatchedValue[Any]] = (self._description, self._identity, self._wireguard)
        while True:
            revisions = [(source, source.revision) for source in sources]
            merged = self._merge()
            if merged != self.value.value:
                self.value.set(merged)
            await wait_any_change(*revisions)
