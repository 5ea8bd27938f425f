"""Reads the stored claims. Pure.

A claim's ID says whose it is, so the store can hold only one of each:

| Holder | Used for |
|---|---|
| A service's slot | A replica |
| A service's only replica | The replica of a service that has one. It outlasts scaling, and its slot |
| A service on a node | A global service or a job |
| The volume's owner | An anonymous volume, or that of a stateful replica |

2.0.0 kept some of these facts in the volume's record. Snapshots and backups can bring such a record back at
any time, so the readers here accept both, until `manager.data.recording` has converted it.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.volumes import VolumeClaim, VolumeOwner

ONLY_REPLICA = "only"
_NO_CLAIMS: Mapping[Id, Claim] = {}


def format_claim_id(service_name: str, holder: int | str, name: str) -> Id:
    """`holder` is a slot, ONLY_REPLICA or a node's ID. A service's name contains no colon."""
    return f"{service_name}:{holder}:{name}"


def _format_owner_id(name: str) -> Id:
    return f"::{name}"


def can_store_claims(snapshot: Snapshot) -> bool:
    return snapshot.feature_level >= LEVEL_3_0


def get_claim(snapshot: Snapshot, name: str, claim_id: Id) -> Claim | None:
    return snapshot.claims.get(claim_id) or read_legacy_claims(snapshot.volumes.get(name)).get(claim_id)


def list_claims(snapshot: Snapshot, name: str) -> list[Claim]:
    """Return the claims on all copies of a volume or host path, sorted by ID."""
    stored = {claim_id: snapshot.claims[claim_id] for claim_id in snapshot.indexes.name_claims.get(name, ())}
    return [
        claim for _, claim in sorted({**read_legacy_claims(snapshot.volumes.get(name)), **stored}.items())
    ]


def is_automatic(volume: Volume) -> bool:
    """Return True if nobody asked for the record, so that other replicas may have copies of their own."""
    return volume.is_automatic or volume.legacy_pinned_for is not None


def make_automatic(snapshot: Snapshot, volume: Volume, claim: Claim) -> Volume:
    if can_store_claims(snapshot):
        return replace(volume, is_automatic=True)
    return replace(volume, legacy_pinned_for=VolumeClaim(service_name=claim.service_name, slot=claim.slot))


# -- owners --------------------------------------------------------------------------------------------------
def get_owner(snapshot: Snapshot, name: str) -> Claim | None:
    return get_claim(snapshot, name, _format_owner_id(name))


def get_stateful_owner(snapshot: Snapshot, name: str) -> Claim | None:
    """Return the stateful replica that the volume belongs to, even after its service is removed."""
    owner = get_owner(snapshot, name)
    return owner if owner is not None and owner.is_stateful else None


def get_anonymous_owner(snapshot: Snapshot, name: str) -> Claim | None:
    """Return the replica that an anonymous volume belongs to, even after its service is removed."""
    owner = get_owner(snapshot, name)
    return owner if owner is not None and owner.target else None


def iter_owned_volumes(snapshot: Snapshot, service_name: str) -> Iterator[Claim]:
    """Yield the claims on the anonymous and stateful volumes of a service's replicas."""
    owners = filter(None, (get_owner(snapshot, name) for name in snapshot.volumes))
    return (owner for owner in owners if owner.service_name == service_name)


def record_owner(snapshot: Snapshot, volume: Volume, owner: Claim) -> tuple[Volume, list[Put]]:
    """Add what `owner` says about the volume. Returns its record, and the changes that must follow that."""
    known = get_owner(snapshot, volume.id)
    if known is None:
        updated = replace(owner, id=_format_owner_id(volume.id), name=volume.id, is_owner=True)
    else:
        updated = replace(
            known,
            is_stateful=known.is_stateful or owner.is_stateful,
            target=known.target or owner.target,
            project=known.project if known.target else owner.project,
        )
    if updated == known:
        return volume, []
    if can_store_claims(snapshot) and not read_legacy_claims(volume):
        return volume, [Put(object=updated, base=updated.version)]
    return replace(volume, legacy_owner=as_anonymous(updated), legacy_claim=as_stateful(updated)), []


def as_anonymous(owner: Claim | None) -> VolumeOwner | None:
    if owner is None or not owner.target:
        return None
    return VolumeOwner(
        project=owner.project, service_name=owner.service_name, slot=owner.slot, target=owner.target
    )


def as_stateful(owner: Claim | None) -> VolumeClaim | None:
    if owner is None or not owner.is_stateful:
        return None
    return VolumeClaim(service_name=owner.service_name, slot=owner.slot)


# -- records that 2.0.0 wrote --------------------------------------------------------------------------------
def read_legacy_claims(volume: Volume | None) -> Mapping[Id, Claim]:
    if volume is None or not (volume.legacy_pinned_for or volume.legacy_owner or volume.legacy_claim):
        return _NO_CLAIMS
    return {claim.id: claim for claim in _iter_legacy_claims(volume)}


def get_relocation_time(volume: Volume) -> int:
    """Return when a move, a restore, a failover or a user last chose the primary copy, or 0."""
    results = (result for result in (volume.last_move, volume.restore_result) if result and not result.error)
    failover = 0 if volume.last_failover is None else volume.last_failover.at
    return max(volume.primary_set_at, failover, *(result.at for result in results))


def _iter_legacy_claims(volume: Volume) -> Iterator[Claim]:
    # Older tasks may have run on a node that the primary copy has left since.
    base = Claim(id="", name=volume.id, written_at=get_relocation_time(volume))
    if (owner := volume.legacy_owner or volume.legacy_claim) is not None:
        yield replace(
            base,
            id=_format_owner_id(volume.id),
            service_name=owner.service_name,
            slot=owner.slot,
            is_owner=True,
            is_stateful=volume.legacy_claim is not None,
            target=owner.target if isinstance(owner, VolumeOwner) else "",
            project=owner.project if isinstance(owner, VolumeOwner) else "",
        )
    first = volume.legacy_pinned_for
    for replica, node_id in volume.legacy_used_by.items():
        service_name, _, number = replica.rpartition(".")
        is_only = not node_id and number == "1" and (first is None or first.service_name != service_name)
        claim_id = format_claim_id(service_name, ONLY_REPLICA if is_only else number, volume.id)
        yield replace(
            base, id=claim_id, service_name=service_name, slot=int(number), node_id=node_id, is_only=is_only
        )
    if first is not None:
        claim_id = format_claim_id(first.service_name, ONLY_REPLICA, volume.id)
        yield replace(base, id=claim_id, service_name=first.service_name, slot=first.slot, is_only=True)


def plan_conversion(snapshot: Snapshot, volume: Volume) -> list[Put]:
    """Return the changes that turn the record's old fields into claims."""
    if not can_store_claims(snapshot) or not (claims := read_legacy_claims(volume)):
        return []
    converted = replace(
        volume,
        is_automatic=is_automatic(volume),
        legacy_owner=None,
        legacy_claim=None,
        legacy_pinned_for=None,
        legacy_used_by={},
    )
    new = (claim for _, claim in sorted(claims.items()) if claim.id not in snapshot.claims)
    return [Put(object=converted, base=volume.version), *(Put(object=claim) for claim in new)]
