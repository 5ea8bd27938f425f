"""`up`, `rollback` and the histories tell releases apart by their commit, against a real manager."""

import json
import re
import subprocess
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest

from shoal.cli.commands.projects.project_revisions import format_history
from shoal.cli.text_width import display_width
from shoal.client.util.humanize import utc_now
from shoal.deploy.summary import _iter_revisions
from testkit.api_client import send_request
from testkit.assertions import mentions
from testkit.waits import wait_until
from tests.unit.shoal.cli import test_redeploy
from tests.unit.shoal.deploy.test_origin import commit

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
NAMES = map("notes{}".format, count())


@pytest.fixture
def name(shoal, monkeypatch):
    name = next(NAMES)
    monkeypatch.delenv("SUDO_USER", raising=False)
    monkeypatch.setenv("LOGNAME", "ann")
    Path(".gitignore").write_text("shoal/")  # the cache
    return name


def write_file(name, image, **fields):
    timing = {"monitor": "100ms", **fields.pop("update_config", {})}
    service = {"image": image, "deploy": {"update_config": timing, "rollback_config": {"monitor": "100ms"}}}
    service |= {"stop_grace_period": "1ms", **fields}
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": {"web": service}}))


def fetch_history(swarm, name):
    return send_request(swarm.socket, "GET", f"/shoal/stacks/{name}/deployments?changes=1").body


@pytest.mark.slow
def test_up_and_rollback_name_the_commit_and_the_address(shoal, swarm, name, monkeypatch):
    site = {"x-shoal": {"web": [f"{name}.example.org=80"]}}
    write_file(name, "web:1", **site)
    first = commit(".", "Fix login")
    output = shoal("up -d").splitlines()
    assert mentions("\n".join(output), "web defaults", "start-first")
    assert mentions(output[0], name, str(swarm.socket))
    # Without a certificate authority, the hostname is served over HTTP.
    assert output[-1] == f"Revision 1 ({first[:7]} Fix login) is live: http://{name}.example.org"

    write_file(name, "web:1", environment={"GREETING": "swordfish"}, **site)
    second = shoal("up -d")
    assert mentions(second, "Revision 2", "uncommitted")
    assert "defaults" not in second
    monkeypatch.setenv("LOGNAME", "bob")
    assert (
        f"Revision 3, a rollback to 1 ({first[:7]} Fix login), is live: http://{name}.example.org"
        in shoal("rollback").splitlines()
    )

    rows = fetch_history(swarm, name)
    assert [(row["Commit"], row["IsDirty"], row["User"], row["Outcome"]) for row in rows] == [
        (first, False, "bob", "live"),
        (first, True, "ann", "replaced"),
        (first, False, "ann", "replaced"),
    ]
    (summary,) = _iter_revisions(rows, utc_now())
    assert (summary.state, summary.age.split()[0]) == ("Revision 3, a rollback to 1, is live", "deployed")
    history = shoal("project history")
    assert "GREETING changed" in history
    assert "swordfish" not in history + json.dumps(rows)
    assert shoal(f"service history --format {{{{.Revision}}}} {name}_web").split() == ["3", "2", "1"]


@pytest.mark.slow
def test_built_images_are_shown_with_the_commits_that_first_deployed_them(shoal, swarm, name):
    def release(image, subject, **fields):
        write_file(name, image, **fields)
        head = commit(".", subject)
        shoal("up -d")
        return f"{head[:7]} {subject}"

    def get_commit():
        return send_request(swarm.socket, "GET", f"/services/{name}_web").body.get("ImageCommit")

    old, new = f"web:{'a' * 12}", f"web:{'b' * 12}"
    first = release(old, "Fix login")
    release(old, "Set a greeting", environment={"GREETING": "hello"})
    assert get_commit() == first
    second = release(new, "Add search")
    assert f"image: {new} ({second}) -> {old} ({first})" in shoal("rollback --dry-run")
    release("web:2", "Use a pulled image")
    assert get_commit() is None


def test_new_commit_without_changes_creates_no_revision_and_runs_no_git(shoal, swarm, name, monkeypatch):
    write_file(name, "web:1", ports=["8091:80"])
    commit(".", "Fix login")
    result = shoal("up -d").splitlines()[-1]
    assert mentions(result, "Revision 1", "8091")
    commit(".", "Update the manual")
    monkeypatch.setattr(subprocess, "Popen", None)
    for command in ("up -d", "up -d --no-log-prefix"):  # the second is never cached
        assert shoal(command).splitlines()[-1] == result
    assert len(fetch_history(swarm, name)) == 1


def test_stack_deploy_records_the_commit_of_its_file(shoal, swarm, name):
    Path("stack.yml").write_text("services: {web: {image: web}}")
    head = commit(".", "Fix login")
    shoal(f"stack deploy -c stack.yml {name}")
    assert [(row["Commit"], row["User"]) for row in fetch_history(swarm, name)] == [(head, "ann")]


@pytest.mark.slow
def test_up_promises_a_rollback_only_if_one_would_happen(shoal, name):
    rolls_back = {"update_config": {"failure_action": "rollback"}}
    write_file(name, "web:1", **rolls_back)
    assert "restores" not in shoal("up -d --rollback-on-failure")  # there is nothing to restore
    write_file(name, "web:2")
    assert "restores" not in shoal("up -d")
    write_file(name, "web:3")
    assert "restores revision 2" in shoal("up -d --rollback-on-failure")
    write_file(name, "web:4", **rolls_back)
    assert "restores its previous version" in shoal("up -d")
    assert "restores" not in shoal("up -d")


@pytest.mark.slow
def test_earlier_revision_is_live_after_a_service_rolled_itself_back(shoal, swarm, name):
    for image, code in (("web:1", 0), ("broken", 2)):
        write_file(name, image, update_config={"failure_action": "rollback"})
        output = shoal("up -d", code)
    assert "is live" not in output
    assert "shoal rollback" not in output
    wait_until(lambda: fetch_history(swarm, name)[0]["State"] == "failed", what="the revision fails")
    assert [row["Outcome"] for row in fetch_history(swarm, name)] == ["rolled back", "live"]
    status = shoal(f"stack status {name}", 2)
    assert mentions(status, "Live", "revision 1")
    assert mentions(status, f"{name}_web", "1/1", "rolled back")
    assert "history" in shoal("down")


@pytest.mark.slow
@pytest.mark.parametrize("selector", ["COMPOSE_PROJECT_NAME", "STAGE", ".env", "--env-file"])
def test_advice_rolls_back_only_the_selected_project(shoal, swarm, name, monkeypatch, selector):
    staging, flags = f"{name}-staging", "--env-file vars" if selector == "--env-file" else ""

    def up(image, flags="", code=0):
        write_file(f"${{STAGE:-{name}}}", image)
        return shoal(f"up -d {flags}", code)

    up("web:1")
    up("web:2")
    env_file = Path(".env" if selector == ".env" else "vars")
    env_file.write_text(f"COMPOSE_PROJECT_NAME={staging}")
    with monkeypatch.context() as shell:
        if selector.isupper():
            shell.setenv(selector, staging)
        up("web:1", flags)
        (advice,) = re.findall(r"`shoal ([^`]*rollback[^`]*)`", up("broken", flags, 2))
    env_file.unlink()
    assert mentions(shoal(advice), staging, str(swarm.socket))
    assert [len(fetch_history(swarm, project)) for project in (name, staging)] == [2, 3]
    for project in (name, staging):
        shoal(f"down -p {project}")


def test_no_revision_is_live_while_a_failed_one_runs(shoal, swarm, name):
    for image, code in (("web:1", 0), ("broken", 2)):
        write_file(name, image)
        output = shoal("up -d", code)
    assert f"`shoal rollback -p {name}`" in output
    wait_until(lambda: fetch_history(swarm, name)[0]["State"] == "failed", what="the revision fails")
    assert [row["Outcome"] for row in fetch_history(swarm, name)] == ["failed", "replaced"]
    shoal("down")


def test_history_fits_80_columns_without_losing_text():
    cause, author = f"web: {'no such image ' * 9}{'x' * 90}", "someone.with.a.long.name@example.org on m1"
    row = {
        "Stack": "shop",
        "Revision": 12,
        "State": "failed",
        "Outcome": "failed",
        "Message": cause,
        "Author": author,
        "Source": "cli",
        "Commit": "a" * 40,
        "CommitSubject": "検索を追加する" * 9,
        "RolledBackBy": 0,
        "CreatedAt": "2026-01-01T00:00:00Z",
        "RolledBackTo": 0,
        "RollbackCause": None,
        "Summary": {"Updated": ["shop_web"]},
    }
    header, *lines = format_history([row], now=datetime(2026, 1, 3, tzinfo=UTC), width=80)
    assert max(map(display_width, lines)) <= 80
    change = "".join(line[header.index("CHANGE") :] for line in lines).replace(" ", "")
    assert cause.replace(" ", "") in change
    assert row["CommitSubject"] in change


@pytest.mark.slow
def test_up_says_once_that_a_failure_would_be_held(shoal, swarm, name):
    def up(*builds):
        web, worker = (f"web@sha256:{build:064}" for build in builds)
        write_file(name, web, **{"x-shoal": {"web": [f"{name}.example.org=80"]}})
        project = json.loads(Path("compose.yaml").read_text())
        project["services"]["worker"] = {"image": worker, "stop_grace_period": "1ms"}
        Path("compose.yaml").write_text(json.dumps(project))
        output = shoal("up -d")
        status = send_request(swarm.socket, "GET", f"/shoal/stacks/{name}/deployments/current").body
        return len(re.findall("held if|holds it", output)), "HeldOnFailure" in status

    assert up(1, 1) == up(2, 2) == (0, False)
    assert up(3, 4) == (1, True)


@pytest.mark.slow
def test_up_lists_only_the_services_that_it_changes(shoal, name):
    def up(image):
        services = {"web": {"image": image}, "cache": {"image": "cache:1"}}
        services = {key: {**service, "stop_grace_period": "1ms"} for key, service in services.items()}
        Path("compose.yaml").write_text(json.dumps({"name": name, "services": services}))
        return sorted(re.findall(r"^= (\w+) +running", shoal("up -d"), re.MULTILINE))

    assert up("web:1") == ["cache", "web"]
    assert up("web:2") == ["web"]


@pytest.mark.slow
def test_retry_and_continue_say_what_becomes_of_a_hold(shoal, name):
    web = {"routes": [f"{name}.example.org=80"]}
    write_file(name, "web:1", **{"x-shoal": {"web": web}})
    shoal("up -d")
    write_file(name, "broken", **{"x-shoal": {"web": {**web, "allow": ["10.0.0.0/8"]}}})
    output = shoal("up -d", 2)
    assert all(mentions(output, text) for text in ("Held", "get revision 1", "rollback"))
    assert "held" in shoal("project history").splitlines()[1].split()
    assert mentions(shoal("up --dry-run"), "is held", "a minute")
    assert mentions(shoal(f"service update -d --continue {name}_web"), "ends the hold")
    shoal("down")
