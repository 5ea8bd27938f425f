"""Skipping the rule groups that cannot apply never changes the result of an admission."""

import inspect
from random import Random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.specs import applicability
from shoal_common.api.changes import Put
from shoal_common.api.commands import CreateService, UpdateService
from shoal_common.api.errors import FailedPrecondition, ShoalError
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import Mount
from shoal_common.api.storage.volumes import VolumeClaim, VolumeOwner
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes
from tests.sim.services import _REFERENCE_STATE, KEYS, add_setting, build_service
from tests.soak import soak_except

FILTERS = [
    name
    for name, function in inspect.getmembers(applicability, inspect.isfunction)
    if function.__module__ == applicability.__name__
]
NAMES = ("one", "two", "three")
LABELS = {
    "traefik.enable": "true",
    "Traefik.http.routers.web.rule": "Host(`example.org`)",
    "traefik.http.routers.web.rule": "Host(`example.org`)",
    "pasted\N{NO-BREAK SPACE}": "",
}


def admit_or_fail(snapshot, command):
    try:
        return admit(snapshot, command)
    except ShoalError as error:
        return error.code, str(error)


def generate_service(name, rng):
    definition = {"image": "app", "replicas": rng.randrange(3)}
    for key in rng.choices([*KEYS, *["volume", "stateful", "companion-of"] * 20], k=rng.choice((0, 0, 1, 3))):
        definition = add_setting(name, definition, key, rng, [peer for peer in NAMES if peer != name])
    spec, extensions = build_service(name, definition)
    if rng.random() < 0.3:
        spec = replace(spec, labels=dict(rng.sample(sorted(LABELS.items()), 2)))
    if rng.random() < 0.1:
        container = replace(spec.task_template.container, mounts=(Mount(type="volume", target="/data"),))
        spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
    return spec, extensions


def generate_leftovers(rng):
    """Yield the volumes of removed services, which a new service must not hide."""
    for name in rng.sample(NAMES, rng.randrange(3)):
        if rng.random() < 0.3:
            owner = VolumeOwner(project="", service_name=name, slot=1, target="/data")
            yield Volume(id=f"{name}-anonymous", has_data=True, legacy_owner=owner)
        else:
            yield Volume(
                id=f"{name}-data.2", has_data=True, legacy_claim=VolumeClaim(service_name=name, slot=2)
            )


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", soak_except([0, 100], [0]))
def test_admission_is_the_same_without_filters(first_seed):
    for seed in range(first_seed, first_seed + 100):
        rng = Random(seed)
        snapshot = apply_changes(
            _REFERENCE_STATE, *(Put(object=volume) for volume in generate_leftovers(rng))
        )
        for step, name in enumerate(rng.choices(NAMES, k=4)):
            spec, extensions = generate_service(name, rng)
            command = CreateService(id=name, spec=spec, extensions=extensions)
            if old := snapshot.services.get(name):
                command = UpdateService(
                    request_id=f"r{step}", id=name, version=old.version, spec=spec, extensions=extensions
                )
            result = admit_or_fail(snapshot, command)
            with patch.multiple(applicability, **dict.fromkeys(FILTERS, lambda *_: True)):
                assert result == admit_or_fail(snapshot, command), f"seed {seed}, step {step}"
            snapshot = apply_changes(snapshot, *getattr(result, "changes", ()))


def test_service_without_mounts_cannot_hide_the_data_of_its_sidecar():
    spec, extensions = build_service(
        "two", {"image": "app", "replicas": 1, "volume": "one", "companion-of": "one"}
    )
    volume = Volume(id="two-data.2", has_data=True, legacy_claim=VolumeClaim(service_name="two", slot=2))
    sidecar = Service(id="two", spec=spec, extensions=extensions)
    snapshot = apply_changes(_REFERENCE_STATE, Put(object=volume), Put(object=sidecar))
    main, _ = build_service("one", {"image": "app", "replicas": 1})
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        admit(snapshot, CreateService(id="one", spec=main))
