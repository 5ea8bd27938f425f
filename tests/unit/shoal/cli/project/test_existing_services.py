"""`create`, `stop` and the flags of `up` treat deployed services as Compose does, against a real manager."""

import json
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from shoal.cli.commands.projects.up import up
from shoal.cli.commands.projects.up_options import check_flags
from shoal.client.errors import CliError
from shoal.deploy.project import removal
from shoal_common.text.images import is_same_reference
from testkit.assertions import mentions
from tests.unit.shoal.cli import test_redeploy

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
DIGEST = "@sha256:" + "a" * 64


def define(name, services, **sections):
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": services, **sections}))


def list_tasks(swarm, project):
    snapshot = swarm.local_snapshot()
    services = snapshot.services_of_stack(project).values()
    return {task.id for one in services for task in snapshot.tasks_of(one.id).values() if task.is_desired}


@pytest.mark.slow
def test_create_starts_no_service_job_or_hook(shoal, swarm):
    modes = ("replicated", "global", "replicated-job", "global-job")
    services = {mode: {"image": "web", "deploy": {"mode": mode}} for mode in modes}
    define("made", services | {"hooked": {"image": "web", "pre_start": [{"command": "true"}]}})
    for _ in range(2):
        shoal("project create")
        assert not list_tasks(swarm, "made")
    shoal("project start replicated")
    running = list_tasks(swarm, "made")
    assert mentions(shoal("project create --scale replicated=2"), "adds its replicas")
    assert list_tasks(swarm, "made") == running != set()
    assert not any(service.hook_run for service in swarm.local_snapshot().services.values())


@pytest.mark.slow
def test_stop_ends_a_job_that_waits_for_a_failed_dependency(shoal, swarm):
    needs = {"db": {"condition": "service_completed_successfully"}}
    job = {"image": "web", "deploy": {"mode": "replicated-job"}, "depends_on": needs}
    define("blocked", {"db": {"image": "broken"}, "job": job})
    shoal("up -d", 2)
    assert list_tasks(swarm, "blocked")
    shoal("project stop")
    assert not list_tasks(swarm, "blocked")


@pytest.mark.slow
def test_volumes_are_renewed_only_for_an_accepted_plan(shoal, swarm, monkeypatch):
    def refuse(*_):
        raise CliError("the volume is busy")

    # This cluster has no engine API.
    monkeypatch.setattr(
        removal, "fetch_anonymous_volumes", lambda *_: [removal.NodeVolume("renew_web.1_x", "m1", 1)]
    )
    monkeypatch.setattr(removal, "remove_service_volumes", refuse)
    define("renew", {"web": {"image": "web"}})
    shoal("up -d")
    running = list_tasks(swarm, "renew")
    assert "renew_web.1_x" in shoal("up -d -V --dry-run")
    define("renew", {"web": {"image": "web", "secrets": ["key"]}}, secrets={"key": {"external": True}})
    shoal("up -d -V", 1)
    assert list_tasks(swarm, "renew") == running
    define("renew", {"web": {"image": "web"}})
    assert "--yes" in shoal("up -d -V", 1)  # only the image declares the volume
    assert list_tasks(swarm, "renew") == running
    assert "busy" in shoal("up -d -V --yes", 1)
    define("renew", {"web": {"image": "web", "volumes": ["/x"]}})
    assert "busy" in shoal("up -d -V", 1)
    assert shoal("service inspect --format {{.Spec.Mode.Replicated.Replicas}} renew_web").strip() == "1"


@pytest.mark.slow
def test_what_is_not_applied_or_finished_is_reported(shoal):
    for value, is_changed in (("a", False), ("a", False), ("b", True)):
        labels = {"labels": {"tier": value}}
        web = {"image": "web", "restart": "no", "volumes": ["data:/data"]}
        others = {"worker": {"image": "web"}, "db": {"image": "web", "restart": "always"}}
        define("said", {"web": web, **others}, networks={"default": labels}, volumes={"data": labels})
        output = shoal("up -d")
        assert ("cannot change labels" in output) == ("old labels" in output) == is_changed
        assert "project wait web`" in output
    assert "rollback history" in shoal("project rm --stop --force")


@pytest.mark.parametrize(
    "line",
    [
        "--force-recreate --no-recreate",
        "--build --no-build",
        "-d --attach web",
        "-V --no-recreate",
        "--pull alway",
        "--no-start --exit-code-from web",
    ],
)
def test_contradiction_is_rejected(line):
    with pytest.raises(CliError):
        check_flags(MagicMock(), up.parse(line.split()).flags)


@pytest.mark.parametrize(
    ("name", "image", "expected"),
    [
        ("docker.io/library/web:latest", "web", True),
        ("web:1", f"web:1{DIGEST}", True),
        (f"web{DIGEST}", f"web:1{DIGEST}", True),
        ("web:2", f"web:1{DIGEST}", False),
        ("web:latest", f"web{DIGEST}", False),
        (f"other{DIGEST}", f"web{DIGEST}", False),
        ("<none>:<none>", "web", False),
    ],
)
def test_down_removes_only_the_names_of_its_images(name, image, expected):
    assert is_same_reference(name, image) == expected


@pytest.fixture
def deleted(monkeypatch):
    """Give `web` an anonymous volume, and collect the volumes that are deleted."""
    volumes = []
    monkeypatch.setattr(
        removal,
        "fetch_anonymous_volumes",
        lambda _, name, __: [removal.NodeVolume(f"{name}_web.1_x", "m1", 1)],
    )
    monkeypatch.setattr(removal, "remove_service_volumes", lambda *args: volumes.extend(args[-1]))
    return volumes


@pytest.mark.slow
@pytest.mark.parametrize("way", ["manual", "automatic"])
def test_rollback_after_renewing_volumes_restores_the_replicas(shoal, deleted, way):
    update = {"monitor": "300ms"}
    deploy = {"replicas": 2, "update_config": update, "rollback_config": update}
    define(way, {"web": {"image": "web", "deploy": deploy}})
    shoal("up -d")
    define(way, {"web": {"image": "web:2" if way == "manual" else "broken", "deploy": deploy}})
    if way == "manual":
        shoal("up -d -V -y")
        shoal("project rollback -y")
    else:
        shoal("up -d -V -y --rollback-on-failure", 2)
    assert deleted
    assert shoal(f"service inspect --format {{{{.Spec.Mode.Replicated.Replicas}}}} {way}_web").strip() == "2"


@pytest.mark.slow
def test_anonymous_volume_that_the_file_names_is_not_renewed(shoal, deleted):
    define("named", {"web": {"image": "web"}})
    shoal("up -d")
    web = {"image": "web", "volumes": ["data:/x"]}
    define("named", {"web": web}, volumes={"data": {"name": "named_web.1_x"}})
    shoal("up -d -V -y")
    assert not deleted


@pytest.mark.slow
def test_renewing_volumes_never_deletes_the_history(shoal, deleted):
    define("only", {"web": {"image": "web", "deploy": {"mode": "global"}}})
    shoal("up -d")
    assert mentions(shoal("up -d -V", 1), "rollback history")
    assert not deleted


@pytest.mark.slow
def test_no_recreate_says_that_new_replicas_are_not_a_release(shoal):
    define("grown", {"web": {"image": "web"}})
    shoal("up -d")
    define("grown", {"web": {"image": "web:2"}})
    assert "--no-recreate" in shoal("up -d --no-recreate --scale web=2")
    assert "--no-recreate" not in shoal("up -d --no-recreate --scale web=1")
