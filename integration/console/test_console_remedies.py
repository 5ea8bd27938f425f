"""The console's remedies and editors do what they say, on several nodes and with real outside servers."""

import json
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
from playwright.sync_api import expect

from integration.console.conftest import follow
from integration.console.tables import table_entries
from integration.console.test_console_previews import create, find_nodes, manager, set_availability
from integration.console.test_console_undo import remove
from testkit.cluster_rig import REPOSITORY
from testkit.images import saved_image
from testkit.registry import push, serve_registry
from testkit.waits import wait_until

__all__ = ["manager"]
RCLONE = REPOSITORY / ".engines" / "rclone" / "bin" / "rclone"
IDLE = {"image": "shoal-lab", "command": "sleep 1000", "stop_grace_period": "0s"}
STAYS = (
    "--mount=source=kept,target=/data,volume-label=io.shoal.sticky=true",
    "--constraint=node.role==worker",
)


def deploy(manager, directory, stack, **file):
    (directory / "stack.yml").write_text(json.dumps(file, indent=2))
    manager.shoal("stack", "deploy", "-d", "--resolve-image=never", "-c", f"{directory}/stack.yml", stack)


def up(manager, directory, project, service):
    text = f"services:\n  app: {{image: shoal-lab, stop_grace_period: 0s, {service}}}\n"
    (directory / "compose.yaml").write_text(text)
    manager.shoal("project", "-p", project, "-f", f"{directory}/compose.yaml", "up", "-d")


def test_a_task_that_waits_for_its_volume_has_buttons(page, manager):
    create(manager, "kept", *STAYS)
    manager.shoal("exec", "kept.1", "touch", "/data/mine")
    set_availability(manager, "drain", "w1")
    page.goto("/services/kept")
    page.get_by_role("link", name="Move kept").click()
    expect(page.get_by_role("button", name="Move, kept")).to_be_visible()
    follow(page, "/")
    page.get_by_role("link", name="View recovery options").click()
    expect(page.locator(".why")).to_contain_text("volume move")
    page.get_by_role("button", name="Activate w1").click()
    wait_until(lambda: find_nodes(manager, "kept") == {"kept.1": "w1"}, what="it runs")
    assert manager.shoal("exec", "kept.1", "ls", "/data") == "mine"
    page.goto("about:blank")
    manager.shoal("service", "rm", "kept")
    manager.remove_volumes("kept", node="w1")


def test_an_image_is_pinned_and_pulled_and_a_missing_one_is_rolled_back(page, manager, swarm, tmp_path, said):
    def update_image(image):
        page.goto("/services/pulled")
        page.locator(".page-header").get_by_role("button", name="Update image").click()
        page.get_by_label("Image", exact=True).fill(image)
        page.get_by_role("button", name="Update to").click()

    def list_images():
        return {task["Spec"]["ContainerSpec"]["Image"] for task in manager.tasks("pulled")}

    create(manager, "pulled", "--mode=global", "--update-parallelism=0", "--update-failure-action=pause")
    with serve_registry([daemon.host for daemon in swarm.daemons.values()], tmp_path / "store") as registry:
        digest = push(manager.host, saved_image(tmp_path, "any", {"Env": ["PATH=/bin"]}), "pulled:1")
        update_image(f"{registry}/pulled:1")
        pinned = {f"{registry}/pulled:1@{digest}"}
        wait_until(lambda: len(manager.tasks("pulled")) == 3 and list_images() == pinned, what="all pull it")
        assert all(digest in daemon.engine("image", "inspect", *pinned) for daemon in swarm.daemons.values())

        manager.shoal(
            "service", "update", "-d", "--no-resolve-image", f"--image={registry}/pulled:2", "pulled"
        )
        page.goto("/")
        expect(page.get_by_role("button", name="Resume")).to_be_visible()
        page.get_by_role("button", name="Roll back").click()
        page.get_by_role("button", name="Roll back to pulled:1").click()
        wait_until(lambda: pinned == {read_image(manager, "pulled")} == list_images(), what="it is back")


def read_image(manager, service):
    return manager.get(f"/services/{service}")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]


def test_a_project_that_a_value_broke_is_fixed_and_comes_back_unchanged(page, manager, tmp_path):
    store = partial(manager.shoal, "project", "-p", "kiosk", "env", "set")
    store("MODE=good")
    command = "command: sh -c 'test $$MODE != bad && exec sleep 1000'"
    up(
        manager,
        tmp_path,
        "kiosk",
        f"environment: [MODE], {command}, deploy: {{update_config: {{monitor: 1ms}}}}",
    )
    store("MODE=bad")
    manager.shoal("project", "env", "apply", "-p", "kiosk", "--detach")
    wait_until(lambda: "Failed" in manager.shoal("service", "ps", "kiosk_app"), what="it has failed")
    store("MODE=better")
    page.goto("/stacks/kiosk?tab=variables")
    page.get_by_role("button", name="Apply").click()
    page.get_by_role("button", name="Update 1 service").click()
    wait_until(
        lambda: manager.shoal("exec", "kiosk_app.1", "sh", "-c", "echo $MODE") == "better", what="fixed"
    )

    remove(page, "/stacks/kiosk", "kiosk")
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("#gone")).to_have_text("kiosk was restored.")
    page.goto("/stacks?deploy=kiosk")
    expect(page.locator(".planned")).to_contain_text("No changes")
    page.goto("about:blank")
    manager.shoal("project", "-p", "kiosk", "down", "--volumes", "--yes")


def test_editors_say_what_they_replace_and_a_download_has_every_line(page, manager, tmp_path):
    talker = {**IDLE, "command": "sh -c 'seq 8002; exec sleep 1000'", "environment": {"LEVEL": "info"}}
    deploy(manager, tmp_path, "edit", services={"web": talker})
    manager.wait_running("edit_web", 1)
    page.goto("/services/edit_web?show=log")
    expect(page.locator(".log")).to_contain_text("8002")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    lines = [line.split()[-1] for line in Path(download.value.path()).read_text().splitlines()]
    assert lines == [str(number) for number in range(1, 8003)]

    page.goto("/services/edit_web?tab=configuration")
    page.get_by_role("button", name=re.compile("Edit .*LEVEL")).click()
    page.keyboard.type("-1")
    page.get_by_label("Do not update the stack file").check()
    page.get_by_label(re.compile("Value of .*LEVEL")).fill("debug")
    expect(page.locator(".in-file")).to_contain_text("debug")
    expect(page.get_by_label("Do not update the stack file")).to_be_checked()
    page.get_by_role("button", name="Update edit_web").click()
    wait_until(lambda: manager.get("/shoal/stacks/edit/file")["Differences"], what="only the service changes")

    page.goto("/stacks?deploy=")
    page.get_by_label("Stack name").fill("edit")
    page.get_by_label("Stack file", exact=True).fill(json.dumps({"services": {"other": IDLE}}))
    page.get_by_role("button", name="Preview").click()
    expect(page.locator(".planned .callout").first).to_contain_text("already exists")
    page.get_by_label("Stack file", exact=True).fill("")


@pytest.mark.soak
@pytest.mark.skipif(not RCLONE.exists(), reason="needs rclone (packaging/engines.sh rclone)")
def test_a_volume_is_restored_from_s3_until_the_repository_changes(page, manager, tmp_path):
    (tmp_path / "far" / "volumes").mkdir(parents=True)
    server = f"{manager.address}:9000"
    serve = (RCLONE, "serve", "s3", "--addr", server, "--auth-key", "ann,hidden", tmp_path / "far")
    create(manager, "kept", *STAYS)
    manager.shoal("exec", "kept.1", "touch", "/data/saved")
    with manager.host.inside():
        rclone = subprocess.Popen(serve, env={"HOME": str(tmp_path)})
    try:
        wait_until(lambda: ":9000" in manager.host.run("ss", "-ltn"), what="rclone listens")
        page.goto("/settings?tab=backups")
        form = page.get_by_role("form", name="Volume backups")
        form.get_by_label("Repository").fill(f"s3:http://{server}/volumes")
        form.get_by_label("Storage credentials").fill("AWS_ACCESS_KEY_ID=ann\nAWS_SECRET_ACCESS_KEY=hidden")
        form.get_by_role("button", name="Save").click()
        expect(form.get_by_role("status")).to_contain_text("Saved")

        follow(page, "/volumes")
        volume = table_entries(page, "Volumes").filter(has_text="kept")
        volume.get_by_role("button", name="Back up").click()
        expect(volume).to_contain_text("Last backup")
        assert [*(tmp_path / "far" / "volumes" / "snapshots").iterdir()]
        manager.shoal("exec", "kept.1", "rm", "/data/saved")
        volume.get_by_role("button", name="Restore, kept").click()
        volume.get_by_role("button", name="Restore kept", exact=True).click()
        wait_until(lambda: manager.shoal("exec", "kept.1", "ls", "/data") == "saved", what="it is restored")

        manager.shoal("swarm", "update", "--backup-repository", str(tmp_path / "near"))
        page.reload()
        expect(volume).to_contain_text("previous repository")
    finally:
        page.goto("about:blank")
        manager.shoal("swarm", "update", "--backup-repository", "", "--backup-keys", "")
        manager.shoal("service", "rm", "kept")
        manager.remove_volumes("kept", node="w1")
        rclone.kill()
        rclone.wait()


@pytest.mark.soak
def test_a_stack_is_removed_while_the_node_with_its_data_is_down(page, manager, swarm, tmp_path, said):
    worker, on_worker = swarm.daemons["w1"], {"placement": {"constraints": ["node.role==worker"]}}
    database = {**IDLE, "volumes": ["data:/data"], "deploy": on_worker}
    deploy(manager, tmp_path, "lost", services={"db": database, "web": IDLE}, volumes={"data": {}})
    manager.wait_running("lost_db", 1)
    manager.set_down_after("3s")
    worker.kill()
    try:
        wait_until(lambda: "Down" in manager.shoal("node", "ls"), what="the node is down")
        page.goto("/stacks/lost")
        page.get_by_role("button", name="Remove", exact=True).click()
        expect(page.locator(".asked:visible")).to_contain_text("w1")
        page.get_by_label("Type the stack name to confirm").fill("lost")
        page.get_by_role("button", name="Remove lost").click()
        expect(page.locator("#gone")).to_contain_text("lost was removed.")
    finally:
        worker.start()
        manager.set_down_after()
    wait_until(lambda: "lost_db" not in worker.engine("ps", "-a"), what="the node removes the task")
    page.goto("/stacks/lost")
    page.get_by_role("link", name="volumes that it has left").click()
    page.get_by_role("button", name="Remove, lost_data").click()
    page.get_by_role("button", name="Remove lost_data", exact=True).click()
    wait_until(lambda: "lost_data" not in worker.engine("volume", "ls"), what="the data is removed")


def test_earlier_tasks_are_loaded_only_by_the_page_that_shows_them(page, first):
    flags = ("--no-resolve-image", "--stop-grace-period=0s", "--update-monitor=1ms")
    first.shoal("service", "create", *flags, "--name=twice", "shoal-lab", "sleep", "1000")
    first.shoal("service", "update", "--no-resolve-image", "--force", "twice")
    with page.expect_response(lambda response: "/api/tasks" in response.url) as listed:
        page.goto("/services/twice")
    assert [(task["Status"]["State"], task["Alike"]) for task in listed.value.json()] == [("running", [])]
    expect(page.locator("table[aria-label='Previous tasks'] tbody tr")).to_have_count(1)
