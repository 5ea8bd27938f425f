"""An untracked file needs a confirmation to undo what another checkout changed after its last edit."""

import json
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from manager.controlapi.stacks.revisions import MAX_REVISIONS
from shoal.client.util.files import read_path
from shoal.deploy.manifest import Manifest, Policies, StackFile, ValueSource
from shoal.deploy.plan import REPLACED_VALUES, STALE_VALUES
from shoal.deploy.planner.stale_values import MAX_RECORDS
from shoal.deploy.project.render import convert_with_images
from shoal.deploy.project.value_sources import list_value_sources
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project_loader import read_project
from testkit.assertions import mentions
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import digest, node_image, plan_rig
from tests.unit.worker.project_files.rig import git, write

pytestmark = pytest.mark.slow
INTERPOLATED = {"environment": {"PASSWORD": "${PW:-changeme}"}}


class Checkout:
    def __init__(self, directory: Path, text, service=INTERPOLATED, file=".env"):
        self.directory, self.service = directory, service
        write(directory, {"db.env": "URL=db://${PW}", file: text})
        os.utime(directory / file, (0, 0))

    def render(self, shell={}, release=0, *, is_fresh=False, **policies):  # noqa: B006
        services = {"db": {"image": "db", **self.service}, "cache": {"image": f"cache:{release}"}}
        secrets = {"key": {"file": "key"}, "variable": {"environment": "PW"}}
        text = json.dumps({"name": "shop", "services": services, "secrets": secrets})
        write(self.directory, {"compose.yaml": text})
        project = read_project(
            ProjectOptions(files=[f"{self.directory}/compose.yaml"]),
            files=SimpleNamespace(read=read_path, is_file=os.path.isfile),
            env=shell or {},
            cwd=str(self.directory),
        )
        images = {"db": f"built:{self.directory.name}{release}"} if "build" in self.service else {}
        objects = convert_with_images(project, images, read_path).requests
        values = list_value_sources(project, objects, {}, read_path, shell)
        return Manifest(
            stack="shop",
            objects=objects,
            file=StackFile(text=text, author=self.directory.name, directory=f"host:{self.directory}"),
            policies=Policies(resolve_image="never", **policies),
            values=tuple(replace(one, age=one.age and 0) for one in values) if is_fresh else values,
        )


async def list_stale(rig, manifest):
    plan = await rig.plan(manifest)
    assert plan.rejection is None
    return [name for item in plan.confirmations if item.code == STALE_VALUES for name in item.names]


@pytest.mark.parametrize(
    ("service", "file", "old", "new"),
    [
        (INTERPOLATED, ".env", "PW=first", "PW=first2"),
        (INTERPOLATED, ".env", "", "PW=added"),
        (INTERPOLATED, ".env", "PW=removed", ""),
        ({"environment": ["PW"]}, ".env", "PW=1", "PW=2"),
        ({"environment": ["PW"]}, ".env", "", "PW=2"),
        ({"command": "serve --password=${PW}"}, ".env", "PW=1", "PW=2"),
        ({"build": {"args": ["PW"]}}, ".env", "PW=first", "PW=second"),
        ({"secrets": ["variable"]}, ".env", "PW=1", "PW=2"),
        ({"env_file": "db.env"}, ".env", "PW=1", "PW=2"),
        ({"env_file": ".env"}, ".env", "PW=1\nSAME=1", "PW=2\nSAME=1"),
        ({"env_file": "db.env"}, "db.env", "PW=1", "PW=2"),
        ({"env_file": "db.env"}, "db.env", "", "PW=2"),
        ({"secrets": ["key"]}, "key", "1", "2"),
    ],
)
async def test_outdated_file_needs_a_confirmation(tmp_path, service, file, old, new):
    ann, bob = Checkout(tmp_path / "ann", new, service, file), Checkout(tmp_path / "bob", old, service, file)
    async with plan_rig(tmp_path) as rig:
        rig.swarm.find_image = AsyncMock(return_value=[node_image(digest("b"))])
        await rig.apply(bob.render())
        await rig.apply(ann.render(is_fresh=True))
        assert await list_stale(rig, bob.render()) == ["secret key" if file == "key" else "PW"]
        response = await rig.try_apply(bob.render(), "ann")  # a team member
        assert response.body["code"] == "confirmation_required"
        assert mentions(response.body["message"], "ann", file)
        await rig.apply(bob.render(), confirmations=(STALE_VALUES,))
        assert await list_stale(rig, bob.render(release=1)) == []


@pytest.mark.parametrize(
    ("old", "edited", "codes"),
    [
        ("PW=first", "PW=first", [REPLACED_VALUES]),
        ("", "", [REPLACED_VALUES]),
        ("PW=first", "PW=second", []),
        ("PW=first", "PW=third", []),
    ],
)
async def test_edit_of_another_variable_does_not_hide_an_outdated_one(tmp_path, old, edited, codes):
    def render(user, text):
        return Checkout(tmp_path / user, text, {"env_file": ".env"}).render(is_fresh=True)

    async with plan_rig(tmp_path) as rig:
        await rig.apply(render("bob", f"DEBUG=0\n{old}"))
        await rig.apply(render("ann", "DEBUG=0\nPW=second"))
        plan = await rig.plan(render("bob", f"DEBUG=1\n{edited}"))
        assert [item.code for item in plan.confirmations] == codes


async def test_other_sources_never_need_a_confirmation(tmp_path):
    ann, bob = Checkout(tmp_path / "ann", "PW=second"), Checkout(tmp_path / "bob", "PW=first")
    async with plan_rig(tmp_path) as rig:
        await rig.apply(bob.render())
        await rig.apply(ann.render(is_fresh=True))
        manifests = {
            "shell": bob.render({"PW": "first"}),
            "shell through the file": Checkout(tmp_path / "cy", "PW=${OTHER}").render({"OTHER": "first"}),
            "edited": bob.render(is_fresh=True),
            "sync": bob.render(None),
            "older client": replace(bob.render(), values=()),
            "same checkout": Checkout(tmp_path / "ann", "PW=first").render(),
            "same value": Checkout(tmp_path / "di", "PW=second", {"command": "$PW"}).render(),
        }
        git(bob.directory, "git init -q; git add .env")
        for name, manifest in {**manifests, "tracked": bob.render()}.items():
            assert await list_stale(rig, manifest) == [], name
        assert mentions(" ".join((await rig.plan(manifests["edited"])).warnings), "ann", "PW")


async def test_record_outlives_revisions_and_is_never_returned(tmp_path):
    ann, bob = Checkout(tmp_path / "ann", "PW=second"), Checkout(tmp_path / "bob", "PW=first")
    async with plan_rig(tmp_path) as rig:
        await rig.apply(ann.render())
        for release in range(MAX_REVISIONS + 1):
            await rig.apply(bob.render(release=release, only=("cache",)))
        await rig.apply(replace(ann.render(), values=()))
        assert await list_stale(rig, bob.render()) == ["PW"]
        (record,) = rig.snapshot.stacks["shop"].values.values()
        responses = (await rig.try_plan(bob.render()), await rig.send("GET", "/shoal/stacks/shop/file"))
        assert record.digest not in str([response.body for response in responses])


async def test_build_output_does_not_displace_the_record_of_a_password(tmp_path):
    ann, bob = Checkout(tmp_path / "ann", "PW=second"), Checkout(tmp_path / "bob", "PW=first")
    assets = ValueSource(kind="config", values={f"dist/{number}.js": "a" for number in range(MAX_RECORDS)})
    async with plan_rig(tmp_path) as rig:
        await rig.apply(ann.render())
        await rig.apply(replace(ann.render(release=1), values=(assets,)))
        assert await list_stale(rig, bob.render()) == ["PW"]


@pytest.mark.parametrize(
    ("shell", "minutes", "is_fresh"),
    [
        ({"CI": "true"}, 10, True),
        ({"CI": "true"}, 90, False),
        *((shell, 10, False) for shell in ({}, {"CI": ""}, {"CI": "false"})),
    ],
)
def test_file_that_a_queued_ci_job_wrote_is_not_outdated(tmp_path, shell, minutes, is_fresh):
    job, file = Checkout(tmp_path, "PW=next"), tmp_path / ".env"
    file.touch()
    os.utime(file, (0, file.stat().st_mtime - 60 * minutes))
    assert [source.age == 0 for source in job.render(shell).values if source.file == ".env"] == [is_fresh]
