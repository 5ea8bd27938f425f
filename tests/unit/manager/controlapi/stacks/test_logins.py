"""A service saves one login for each registry, and no login is used for another registry."""

import base64
import json

import pytest
from msgspec.structs import replace

from shoal.client.images.registry_auth import encode_auth
from shoal_common.api.commands import RemoveService
from shoal_common.api.registry_logins import format_logins, get_saved_login, select_login
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from tests.unit.manager.controlapi.stacks.stack_rig import StackRig, spec

APP, TOOL = "a.test/app:1", "b.test/tool:1"


def login(server="", password="secret"):
    return encode_auth({"username": "ann", "password": password, "serveraddress": server})


def deploy(rig, image, auth="", extensions=None):
    rig.deploy(rig.put(spec("web", image), extensions, auth=auth))
    return rig.service("web")


@pytest.mark.parametrize(
    ("server", "image", "is_sent"),
    [
        ("https://index.docker.io/v1/", "nginx", True),
        ("docker.io", "index.docker.io/ann/app:1", True),
        ("registry-1.docker.io", "ann/app:1.2", True),
        ("https://index.docker.io/v1/", "registry.hub.docker.com/ann/app", True),
        ("https://A.test:443/v2/", APP, True),
        ("[::1]:5000", "[::1]:5000/app@sha256:ab", True),
        ("", APP, True),
        ("a.test:5000", APP, False),
        ("a.test", "a.test:1", False),
        ("a.test", "a.test.example/app", False),
        ("docker.io", "localhost/app", False),
    ],
)
def test_login_is_sent_only_to_its_server(server, image, is_sent):
    for auth in (login(server), encode_auth({"IdentityToken": "t", "ServerAddress": server}).rstrip("=")):
        assert select_login(auth, image) == (auth if is_sent else "")


@pytest.mark.parametrize(
    "fields", [{}, None, {"serveraddress": "a.test"}, {"username": "ann", "password": ""}]
)
def test_empty_login_keeps_the_saved_one(fields):
    rig = StackRig()
    deploy(rig, APP, login("a.test"))
    assert deploy(rig, "a.test/app:2", encode_auth(fields)).registry_auth == login("a.test")


@pytest.mark.parametrize("first", ["", login(), login("a.test")])
@pytest.mark.parametrize("second", ["", login(password="other"), login("b.test")])
def test_logins_stay_with_their_registries_when_the_image_moves(first, second):
    rig = StackRig()
    deploy(rig, APP, first)
    moved = deploy(rig, TOOL, second)
    # An automatic rollback replaces the spec without admission.
    for service in (moved, replace(moved, spec=moved.previous_spec)):
        assert (get_saved_login(service, APP), get_saved_login(service, TOOL)) == (first, second)


def test_rollback_restores_the_logins_of_a_removed_service_and_its_hook():
    rig, logins = StackRig(), {"a.test": login("a.test"), "b.test": login()}
    deploy(rig, APP, format_logins(logins, APP), Extensions(pre_start=(Hook(image=TOOL, args=("true",)),)))
    rig.deploy(spec("db", "localhost/db:1"), RemoveService(id=rig.service("web").id))
    rig.roll_back()
    assert [get_saved_login(rig.service("web"), image) for image in (APP, TOOL)] == [*logins.values()]


def test_docker_finds_the_login_of_the_image_among_several():
    auth = format_logins({"b.test": login("b.test", "other"), "a.test": login("a.test")}, APP)
    fields = json.loads(base64.urlsafe_b64decode(auth))
    assert (fields["serveraddress"], fields["password"]) == ("a.test", "secret")
