"""A member can't newly deploy another team's build or a private image, unless its registry admits them."""

import base64
import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.access.teams.images import ImageUse, list_new_images
from manager.access.teams.scope import get_user_scope
from manager.controlapi.control import admit
from node_agent.docker_api.teams.image_access import check_image_access
from shoal_common.api.access.teams import PutTeam, RemoveTeam
from shoal_common.api.changes import Put
from shoal_common.api.commands import ChangeTeams, RemoveService, UpdateService
from shoal_common.api.errors import Forbidden
from shoal_common.api.images.images import FROM_NODES, ImageOffer, ImageOrigin
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_scope import SHOP, ask, made, service, swarm

ID, DIGEST = "sha256:" + "1a" * 32, "sha256:" + "2b" * 32
LOGIN = base64.b64encode(json.dumps({"username": "ann", "password": "x"}).encode()).decode()
PRIVATE, PUBLIC = "localhost/private/app", "localhost/public/app"
BUILD = "bank-web:1a1a1a1a1a1a"


async def is_accepted(image, origin=None, *, snapshot=None, login="", is_down=False, command=None, copies=()):
    """Deploy the image as a member of `shop`. With an `origin`, a node has the image."""

    async def locate(_, *, everywhere):
        return [
            SimpleNamespace(image=copy) for copy in ([ImageOffer(id=ID, origin=origin)] if origin else copies)
        ]

    async def fetch_access(reference, auth):
        return None if is_down else reference.startswith(PUBLIC) or (auth == LOGIN and "/" in reference)

    snapshot = snapshot or swarm()
    spec = service("shop_app", container=ContainerSpec(image=image))
    uses = list_new_images(snapshot, replace(command or made(spec), spec=spec, registry_auth=login))
    images = SimpleNamespace(locate=locate, fetch_access=fetch_access)
    try:
        await check_image_access(images, snapshot, get_user_scope(snapshot.cluster, "ann"), uses)
    except Forbidden:
        return False
    return True


def running(name, image, login="", image_from=""):
    spec = service(name, container=ContainerSpec(image=image))
    item = Service(id="running", spec=spec, registry_auth=login, extensions=Extensions(image_from=image_from))
    return apply_changes(swarm(), Put(object=item))


@pytest.mark.parametrize("image", ["bank-web", BUILD, ID, ID[7:19], f"{PUBLIC}@{ID}"])
@pytest.mark.parametrize("is_down", [False, True])
async def test_build_is_available_only_to_its_team(image, is_down):
    for origin in (
        ImageOrigin(project="bank"),
        ImageOrigin(project="ops"),
        ImageOrigin(compose_project="bank"),
    ):
        assert not await is_accepted(image, origin, login=LOGIN, is_down=is_down)
    for origin in (ImageOrigin(project="shop"), ImageOrigin(compose_project="vendor", is_pulled=True)):
        assert await is_accepted(image, origin, is_down=is_down)


async def test_pushed_build_is_available_to_those_whom_its_registry_admits():
    for repository, login, expected in ((PUBLIC, "", True), (PRIVATE, "", False), (PRIVATE, LOGIN, True)):
        origin = ImageOrigin(project="bank", repo_digests=(f"{repository}@{DIGEST}",))
        assert await is_accepted(f"{repository}:1", origin, login=login) is expected


@pytest.mark.parametrize("image", [f"{PRIVATE}:1", f"{PRIVATE}@{DIGEST}", ID, f"{PUBLIC}@{ID}"])
@pytest.mark.parametrize("has_login", [False, True])
async def test_private_image_needs_its_registrys_consent(image, has_login):
    origin = ImageOrigin(repo_digests=(f"{PRIVATE}@{DIGEST}",), is_pulled=True, has_login=has_login)
    assert not await is_accepted(image, origin)
    if "/" in image:  # a login comes with the name of its registry
        assert await is_accepted(image, origin, login=LOGIN)


@pytest.mark.parametrize(
    ("repository", "has_login", "expected"),
    [(PUBLIC, False, True), (PRIVATE, True, False), ("nginx", True, True)],
)
async def test_outage_refuses_only_what_may_be_private(repository, has_login, expected):
    origin = ImageOrigin(repo_digests=(f"{repository}@{DIGEST}",), is_pulled=True, has_login=has_login)
    assert await is_accepted(f"{repository}:1", origin, is_down=True) is expected


async def test_services_tell_what_a_silent_node_has():
    private = running("bank_app", f"{PRIVATE}:1@{DIGEST}", LOGIN)
    for image in (f"{PRIVATE}:1", f"{PRIVATE}@{DIGEST}"):
        assert not await is_accepted(image, snapshot=private)
        assert await is_accepted(image, snapshot=private, login=LOGIN)
    assert await is_accepted(f"{PUBLIC}@{DIGEST}", snapshot=private), "the private registry may be a mirror"
    built = running("bank_app", f"{BUILD}@{ID}", image_from=FROM_NODES)
    for image in (BUILD, ID, ID[7:19], f"{PUBLIC}@{ID}"):
        assert not await is_accepted(image, snapshot=built)


async def test_team_keeps_what_it_already_runs():
    origin, snapshot = ImageOrigin(project="bank"), running("shop_app", f"bank-web:latest@{ID}")
    update = UpdateService(request_id="r", id="running", version=0, spec=snapshot.services["running"].spec)
    for command in (update, None):
        assert await is_accepted(f"bank-web:latest@{ID}", origin, snapshot=snapshot, command=command)
        assert await is_accepted("bank-web:latest", origin, snapshot=snapshot, command=command)
        rebuilt = [ImageOffer(id=DIGEST, origin=origin)]
        assert not await is_accepted("bank-web:latest", copies=rebuilt, snapshot=snapshot, command=command)


# -- images that no registry offers --------------------------------------------------------------------------
LOCAL_ORIGINS = {
    "classic store": ImageOrigin(),
    "containerd store": ImageOrigin(repo_digests=(f"payroll@{ID}",)),
    "podman": ImageOrigin(repo_digests=(f"localhost/payroll@{DIGEST}",)),
    "built by compose": ImageOrigin(compose_project="vendor"),
}
every_local_origin = pytest.mark.parametrize("origin", LOCAL_ORIGINS.values(), ids=LOCAL_ORIGINS)


@every_local_origin
@pytest.mark.parametrize("is_down", [False, True])
async def test_local_image_is_closed_until_it_is_deployed_for_the_team(origin, is_down):
    references = ("payroll:1", f"payroll:1@{ID}", ID, ID[7:19], f"{PUBLIC}@{ID}", f"{PUBLIC}:1")
    elsewhere = running("bank_app", f"payroll:1@{ID}", image_from=FROM_NODES)
    deployed = running("shop_base", f"payroll:1@{ID}", image_from=FROM_NODES)
    for image in references:
        for snapshot, expected in ((swarm(), False), (elsewhere, False), (deployed, True)):
            assert await is_accepted(image, origin, snapshot=snapshot, is_down=is_down) is expected, image


@pytest.mark.parametrize("image", ["payroll", "payroll:latest", f"payroll:latest@{ID}"])
async def test_team_keeps_an_image_that_it_runs_by_name(image):
    assert await is_accepted(image, ImageOrigin(), snapshot=running("shop_base", "payroll"))


async def test_name_that_the_team_runs_does_not_vouch_for_another_id():
    async def locate(reference, *, everywhere):
        return [SimpleNamespace(image=ImageOffer(id=ID if "@" in reference else DIGEST))]

    snapshot, use = running("shop_base", "base"), ImageUse(f"base@{ID}", "shop")
    with pytest.raises(Forbidden) as denied:
        await check_image_access(
            SimpleNamespace(locate=locate), snapshot, get_user_scope(snapshot.cluster, "ann"), [use]
        )
    assert ID not in f"{denied.value} {denied.value.details}"


async def test_unconfirmed_digest_is_enough_once_its_registry_has_it():
    origin = ImageOrigin(repo_digests=(f"{PUBLIC}@{ID}",))
    assert await is_accepted(f"{PUBLIC}:1", origin)
    assert not await is_accepted(f"{PUBLIC}:1", origin, is_down=True)


async def test_copy_from_another_node_has_the_origin_of_the_pulled_one():
    pulled = ImageOffer(
        id=ID, layers=("a",), origin=ImageOrigin(repo_digests=(f"{PUBLIC}@{DIGEST}",), is_pulled=True)
    )
    for layers, expected in ((("a",), True), (("a", "b"), False)):
        copies = [ImageOffer(id=DIGEST, layers=layers), pulled]
        assert await is_accepted(f"{PUBLIC}:1", copies=copies, is_down=True) is expected


async def test_member_cannot_wait_for_the_next_version_of_another_teams_image():
    snapshot = running("bank_app", f"payroll:1@{ID}", image_from=FROM_NODES)
    for image, expected in (("payroll:1", False), ("payroll:2", False), (ID, False), ("other:1", True)):
        assert await is_accepted(image, snapshot=snapshot) is expected
    mirrored = running("bank_app", f"{PUBLIC}:1@{ID}", image_from=FROM_NODES)
    assert await is_accepted(f"{PUBLIC}:2", snapshot=mirrored)


async def test_image_stays_with_the_team_after_its_service_is_removed():
    def change(snapshot, change):
        return apply_changes(
            snapshot, *admit(snapshot, ChangeTeams(request_id=repr(change), change=change)).changes
        )

    snapshot = running("shop_base", f"payroll:1@{ID}", image_from=FROM_NODES)
    snapshot = change(
        ask(snapshot, "ann", RemoveService(id="running")), PutTeam(team=replace(SHOP, limit_cpu=1))
    )
    assert await is_accepted("payroll:1", ImageOrigin(), snapshot=snapshot)
    assert change(snapshot, RemoveTeam(name="shop")).cluster.teams.images == {}
    of_bank = ask(running("bank_base", "payroll:1"), "bob", RemoveService(id="running"))
    assert not await is_accepted("payroll:1", ImageOrigin(), snapshot=of_bank)


@pytest.mark.parametrize(("project", "expected"), [("shop", True), ("bank", False), ("", False)])
async def test_incomplete_copy_has_the_origin_of_the_complete_one(project, expected):
    copies = [ImageOffer(id=ID, layers=("a",), origin=ImageOrigin(project=project)), ImageOffer(id=ID)]
    assert await is_accepted("web:1", copies=copies) is expected
