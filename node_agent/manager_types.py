"""The manager's types, for the annotations of modules that workers load.

See `node_agent.docker_api.manager_types`.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from manager.image_updates.controller import RegistriesFactory
    from manager.image_updates.selection import Registries
    from manager.manager import Manager, MemberView
    from manager.raft.open_storage import StorageVerifier
    from manager.raft.status import RaftStatus
    from manager.store.store import Store
else:
    Manager = MemberView = RaftStatus = Registries = RegistriesFactory = StorageVerifier = Store = Any

__all__ = [
    "Manager",
    "MemberView",
    "RaftStatus",
    "Registries",
    "RegistriesFactory",
    "StorageVerifier",
    "Store",
]
