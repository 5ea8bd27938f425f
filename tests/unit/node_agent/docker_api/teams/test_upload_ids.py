"""A member can run an upload only in its own stack, however the reference is written."""

import pytest

from manager.streams.image_broker import ImageLocation
from shoal_common.api.images.images import RESTORED_IMAGE_PREFIX, ImageOffer
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import plan_rig, stack_manifest

DIGITS = "12ab" * 16
REFERENCES = (
    f"sha256:{DIGITS}",
    f"sha256:{DIGITS[:12]}",
    f"localhost/any@sha256:{DIGITS}",
    f"shoal-upload/shop:0123456789ab@sha256:{DIGITS}",
    f"{RESTORED_IMAGE_PREFIX}{DIGITS}",
)


async def deploy(rig, image, upload_name, user="ann", settings=""):
    """Deploy the stack `shop` while only another node has an image with the ID."""

    async def find_image(reference, *, everywhere):
        is_found = everywhere and DIGITS[:12] in reference
        offer = ImageOffer(id=f"sha256:{DIGITS}", upload_name=upload_name)
        return [ImageLocation("n2", "n2", offer)] * is_found

    rig.swarm.find_image, rig.engine.digest = find_image, ""  # no registry has the image
    return await rig.try_apply(stack_manifest(f"services: {{web: {{image: '{image}', {settings}}}}}"), user)


def is_refused(response):
    return response.status == 403 and "uploaded for another stack" in response.message


@pytest.mark.parametrize("image", REFERENCES)
async def test_id_of_another_stacks_upload_is_refused_without_naming_that_stack(tmp_path, image):
    async with plan_rig(tmp_path) as rig:
        response = await deploy(rig, image, "shoal-upload/blog:1")
        assert is_refused(response), response
        assert "blog" not in str(response.body)
        assert rig.service("web") is None


@pytest.mark.parametrize(("upload_name", "status"), [("shoal-upload/shop:1", 200), ("", 403)])
async def test_id_is_accepted_for_an_own_upload_but_not_for_an_image_without_a_registry(
    tmp_path, upload_name, status
):
    async with plan_rig(tmp_path) as rig:
        assert (await deploy(rig, f"sha256:{DIGITS}", upload_name)).status == status


@pytest.mark.parametrize("image", ["sha256:12ab", "sha256:1..........."])
async def test_short_id_is_refused_even_if_no_image_matches_it_yet(tmp_path, image):
    async with plan_rig(tmp_path) as rig:
        response = await deploy(rig, image, "")
        assert (response.status, response.body["code"]) == (403, "permission_denied")


async def test_hook_cannot_run_another_stacks_upload(tmp_path):
    hook = f"x-shoal: {{pre_start: [{{image: 'sha256:{DIGITS}', command: [id]}}]}}"
    async with plan_rig(tmp_path) as rig:
        response = await deploy(rig, "localhost/web:1", "shoal-upload/blog:1", settings=hook)
        assert is_refused(response), response


async def test_member_can_update_a_service_that_an_administrator_gave_the_upload(tmp_path):
    async with plan_rig(tmp_path) as rig:
        for user in ("admin", "ann"):
            response = await deploy(rig, f"sha256:{DIGITS}", "shoal-upload/blog:1", user, f"user: {user}")
            assert response.status == 200
