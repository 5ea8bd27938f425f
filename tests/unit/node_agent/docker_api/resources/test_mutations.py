"""Descriptions with a wrong member: taken, or refused as the client's fault.

Some of them go to a real cluster as well.
"""

from collections.abc import Callable, Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT
from node_agent.docker_api.resources.requests import convert_json
from shoal_common.api.changes import ChangeSet, Put, decode_entry, encode_entry
from shoal_common.api.commands import Command, CreateConfig, CreateNetwork, CreateSecret, CreateService
from shoal_common.api.errors import Conflict, Forbidden, InvalidArgument, NotFound, NotSupported
from shoal_common.api.objects import Network, Secret
from shoal_common.api.specs import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from testkit.samples import mutations
from testkit.snapshots import apply_changes

USED = (
    Put(object=Secret(id="none", spec=SecretSpec(name="none"))),
    Put(object=Network(id="none", spec=NetworkSpec(name="none"))),
    Put(object=Network(id="ingress", spec=NetworkSpec(name="ingress", ingress=True))),
)
"""What the service's description refers to."""
Spec = ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec
CLIENTS_FAULT = (InvalidArgument, NotFound, Conflict, Forbidden, NotSupported)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("whole", "kind", "command"),
    [
        (mutations.SERVICE, ServiceSpec, CreateService),
        (mutations.NETWORK, NetworkSpec, CreateNetwork),
        (mutations.FILE, SecretSpec, CreateSecret),
        (mutations.FILE, ConfigSpec, CreateConfig),
    ],
    ids=["service", "network", "secret", "config"],
)
def test_whatever_is_wrong_with_a_description_is_the_clients_fault(
    whole: Mapping[str, Any], kind: type[Spec], command: Callable[..., Command]
) -> None:
    snapshot = apply_changes(EMPTY_SNAPSHOT, *USED)
    taken, refusals = 0, list[str]()
    for _, mutant in mutations.mutants(whole):
        try:
            spec = convert_json(mutant, kind)
            changes = admit(
                snapshot, command(id="x", spec=spec if spec.name else replace(spec, name="made-up"))
            ).changes
        except CLIENTS_FAULT as fault:
            refusals.append(str(fault))
        else:
            entry = ChangeSet(at=1, changes=tuple(changes))
            assert decode_entry(encode_entry(entry)) == entry
            assert apply_change_set(snapshot, 2, entry)[1] is None
            taken += 1
    assert all(refusals)
    assert min(taken, len(refusals)) > 10, "both happen"
