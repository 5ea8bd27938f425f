"""The form for a new application: what the user enters reaches the container, and passwords stay out of the
stored stack file.
"""

import json
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import follow, sign_in
from integration.console.tables import table_rows
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.console_rig import FakeSwarmConsole, console, fake_swarm_console
from testkit.images import busybox_archive
from testkit.netlab import engine_skip_reason
from testkit.team_images import share_image
from testkit.traffic import Traffic
from testkit.waits import wait_until

IMAGE = "localhost/app"
AWKWARD = {
    "DOLLARS": "$HOME ${A:-b} $$ $",
    "QUOTES": "\"a\" 'b' \\n `c`",
    "LINES": " one\n\ttwo: 2\n- three # 3\n",
    "TEMPLATE": '{{.Node.ID}} {{{ "}}" {{- x',
    "no": "yes\u2028\u0085\U0001f41f",
    "EMPTY": "",
    "api-key": '$A ${B} "{{.Task.ID}}": x\nswordfish',
}


def import_app_image(daemon: Daemon, directory: Path) -> None:
    """Import an image that sleeps, and that passes the health check of the PostgreSQL template."""
    probe = directory / "pg_isready"
    probe.write_text("#!/bin/sh\n")
    archive = busybox_archive(directory, {"pg_isready": probe})
    daemon.import_image(IMAGE, archive, "ENV PATH=/bin", 'CMD ["sleep", "100000"]', "STOPSIGNAL SIGKILL")


def fill(page: Page, values: dict[str, str]) -> None:
    for label, value in values.items():
        page.get_by_label(label, exact=True).fill(value)


def add_variable(page: Page, name: str, value: str) -> None:
    page.get_by_role("button", name="Add variable").click()
    page.get_by_label("Variable name").last.fill(name)
    page.get_by_label("Variable value").last.fill(value)


def add_secret(page: Page, name: str, value: str | None = None) -> None:
    """Add a new secret, or an existing one if there is no value."""
    page.get_by_role("button", name="Add secret").click()
    if value is None:
        page.get_by_label("Secret", exact=True).last.select_option(name)
    else:
        page.get_by_label("Secret name").last.fill(name)
        page.get_by_label("Secret value").last.fill(value)


def choose_postgres(page: Page) -> None:
    page.get_by_role("combobox", name="Database", exact=True).select_option("PostgreSQL")


def deploy(page: Page) -> None:
    page.get_by_role("button", name="Deploy", exact=True).click()


def read_file(daemon: Daemon, service: str, path: str) -> str:
    """Read a file in the service's first task. Hex encoding preserves whitespace and NUL bytes."""
    return bytes.fromhex(daemon.shoal("exec", f"{service}.1", "od", "-An", "-v", "-tx1", path)).decode()


def read_environment(daemon: Daemon, service: str) -> dict[str, str]:
    entries = read_file(daemon, service, "/proc/self/environ").split("\0")
    return dict(entry.partition("=")[::2] for entry in entries)


# -- real cluster --------------------------------------------------------------------------------------------
@pytest.fixture
def manager(swarm: Cluster, first: Daemon, tmp_path: Path) -> Iterator[Daemon]:
    """The shared cluster, with the image on w1 and a secret that has the name of the database's."""
    import_app_image(swarm.daemons["w1"], tmp_path)
    first.shoal("secret", "create", "password", "-", stdin=b"of the mail server")
    yield first
    first.shoal("stack", "rm", "--detach=false", "orders")
    first.shoal("secret", "rm", "password")
    first.remove_volumes("orders_db-data", node="w1")


def test_the_container_receives_variables_secrets_and_the_url(page: Page, manager: Daemon) -> None:
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto("/run")
    fill(page, {"Name": "orders", "Image": IMAGE, "Container port": ""})
    choose_postgres(page)
    fill(page, {"Database image": IMAGE})
    page.get_by_label("Node", exact=True).select_option(label="w1")
    for name, value in AWKWARD.items():
        add_variable(page, name, value)
    add_secret(page, "token", "line 1: $A {{.Node.ID}}\nhunter2\n")
    add_secret(page, "password")
    deploy(page)
    expect(page.get_by_text("Both services are running.")).to_be_visible()

    password = read_file(manager, "orders_db", "/run/secrets/password")
    url = f"postgresql://postgres:{password}@db:5432/postgres"
    assert len(password) == 24
    assert read_environment(manager, "orders_app").items() >= {**AWKWARD, "DATABASE_URL": url}.items()
    assert read_file(manager, "orders_app", "/run/secrets/token") == "line 1: $A {{.Node.ID}}\nhunter2\n"
    assert read_file(manager, "orders_app", "/run/secrets/password") == "of the mail server"
    for service in ("orders_app", "orders_db"):
        placement = manager.get(f"/services/{service}")["Spec"]["TaskTemplate"]["Placement"]
        assert placement["Constraints"] == ["node.hostname == w1"]
    stored = json.dumps(manager.get("/shoal/stacks/orders/file"))
    assert not re.search(f"{password}|swordfish|hunter2", stored)

    assert password not in page.content()
    page.get_by_role("button", name="Copy URL").click()
    expect(page.get_by_text("Copied.")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == url
    page.get_by_role("button", name="Show password").click()
    expect(page.locator(".connection-url")).to_have_text(url)

    # The editor recovers the variables from the running service.
    follow(page, "/stacks?deploy=orders")
    expect(page.locator(".planned")).to_contain_text("No changes")


@pytest.mark.soak
def test_editing_an_app_causes_no_failed_request(
    page: Page, swarm: Cluster, first: Daemon, archive: Path
) -> None:
    script = "sleep 2; echo -n $VERSION >/index.html; exec httpd -f -h /"
    changes = ("ENV PATH=/bin", f"CMD {json.dumps(['sh', '-c', script])}", "STOPSIGNAL SIGKILL")
    swarm.daemons["w1"].import_image("localhost/server", archive, *changes)
    page.goto("/run")
    fill(page, {"Name": "edited", "Image": "localhost/server", "Container port": "80"})
    page.get_by_label("Node", exact=True).select_option(label="w1")
    add_variable(page, "VERSION", "one")
    deploy(page)
    try:
        expect(page.get_by_text("is running.")).to_be_visible()
        port = first.get("/services/edited_app")["Endpoint"]["Ports"][0]["PublishedPort"]
        with Traffic(swarm.client("editor"), [first.address], port=port, target="/", pause=0.1) as traffic:
            wait_until(lambda: traffic.answered, what="the app responds")
            traffic.samples.clear()
            first.shoal("service", "update", "--env-add", "VERSION=two", "edited_app")
        assert (traffic.failures, traffic.samples[-1].body) == ([], "two")
    finally:
        first.shoal("stack", "rm", "--detach=false", "edited")


@pytest.fixture
def team_cluster() -> Iterator[Daemon]:
    """A single node with a team listener, and a team that has a quota."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    directory = Path(tempfile.mkdtemp(prefix="shoal-member-"))
    with Cluster("member", directory, network="10.96.0") as cluster:
        daemon = cluster.bring_up("--team-host", f"unix://{directory}/teams.sock", managers=1, workers=0)
        import_app_image(daemon, directory)
        daemon.shoal(
            "team", "create", "shop", "--stack", "shop-*", "--limit-cpu", "1", "--limit-memory", "4G"
        )
        share_image(daemon, "shop-base", image=IMAGE)
        for name in ("shop-old_key", "bank_key"):
            daemon.shoal("secret", "create", name, "-", stdin=name.encode())
        yield daemon
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.soak
def test_a_team_member_deploys_within_the_quota(browser: Browser, team_cluster: Daemon) -> None:
    token = team_cluster.shoal("user", "token", "ann", "--team", "shop", "--role", "deploy").strip()
    listener = f"unix://{team_cluster.folder.parent}/teams.sock"
    with console(team_cluster, team=(listener, token)) as served, browser.new_context() as context:
        page = context.new_page()
        sign_in(page, served.address)
        page.goto(f"{served.origin}/run")
        fill(page, {"Name": "bank", "Image": IMAGE, "Container port": "", "CPU limit": "2"})
        choose_postgres(page)
        fill(page, {"Database image": IMAGE})
        add_secret(page, "token", "new")
        add_secret(page, "shop-old_key")
        expect(page.get_by_role("option", name="bank_key")).to_have_count(0)
        deploy(page)
        expect(page.get_by_role("alert")).to_contain_text("your team's stacks: shop-*")
        fill(page, {"Name": "shop-new"})
        deploy(page)
        expect(page.locator("#page .deeds > .failed")).to_contain_text("quota")
        fill(page, {"CPU limit": "0.5"})
        deploy(page)
        expect(page.get_by_text("Both services are running.")).to_be_visible()
        password = read_file(team_cluster, "shop-new_db", "/run/secrets/password")
        assert f":{password}@db" in read_environment(team_cluster, "shop-new_app")["DATABASE_URL"]
        assert read_file(team_cluster, "shop-new_app", "/run/secrets/shop-old_key") == "shop-old_key"
        page.goto(f"{served.origin}/settings")
        expect(page.get_by_role("heading")).to_have_text("Administrator access required")
        expect(page.get_by_role("link", name="Settings")).to_have_count(0)


@pytest.mark.soak
def test_an_open_page_drops_the_team_that_its_user_has_left(browser: Browser, team_cluster: Daemon) -> None:
    team_cluster.shoal("team", "create", "blog", "--stack", "blog")
    token = team_cluster.shoal("user", "token", "ann", "--team", "shop", "--role", "view").strip()
    team_cluster.shoal("team", "add", "blog", "ann")
    for stack in ("blog", "shop-eu"):
        text = f"services: {{web: {{image: {IMAGE}}}}}"
        team_cluster.shoal(
            "stack", "deploy", "-d", "--resolve-image=never", "-c", "-", stack, stdin=text.encode()
        )
    listener = f"unix://{team_cluster.folder.parent}/teams.sock"
    with console(team_cluster, team=(listener, token)) as served, browser.new_context() as context:
        page = context.new_page()
        sign_in(page, served.address)
        page.goto(f"{served.origin}/services")
        expect(table_rows(page, "Services")).to_contain_text(["blog_web", "shop-eu_web"])
        assert send_request(team_cluster, "DELETE", "/shoal/teams/blog/members/ann").status == 204
        expect(page.get_by_text("Your teams or roles have changed.")).to_be_visible()
        expect(page.get_by_role("link", name="blog_web")).to_have_count(0)
        expect(page.get_by_role("link", name="shop-eu_web")).to_be_visible()


# -- fake swarm ----------------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def fake() -> Iterator[FakeSwarmConsole]:
    with fake_swarm_console("m1", "w1") as running:
        yield running


@pytest.fixture(scope="module")
def tab(browser: Browser, fake: FakeSwarmConsole) -> Iterator[Page]:
    errors = list[str]()
    with browser.new_context() as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.goto(fake.address)
        page.locator("#map").wait_for(state="attached")
        yield page
    assert errors == []


@pytest.fixture
def form(tab: Page) -> Page:
    follow(tab, "/run")
    return tab


def inspect_task(fake: FakeSwarmConsole, service: str) -> Any:
    return json.loads(fake.shoal("service", "inspect", service))[0]["Spec"]["TaskTemplate"]


@pytest.mark.soak
def test_wordpress_runs_on_one_node_with_backups(form: Page, fake: FakeSwarmConsole) -> None:
    form.get_by_role("button", name="WordPress").click()
    expect(form.get_by_text("Runs WordPress (wordpress:6) and MariaDB (mariadb:11).")).to_be_visible()
    fill(form, {"Name": "blog", "Domain": "blog.example", "Email for TLS certificates": "ann@blog.example"})
    form.get_by_text("Set backup repository").click()
    fill(form, {"Repository": "/mnt/backups"})
    form.get_by_role("button", name="Save").click()
    expect(form.get_by_text("backed up daily")).to_be_visible()
    deploy(form)
    # Nothing issues certificates here, and browsers refuse the page without one.
    expect(form.get_by_text("Certificate for blog.example:")).to_be_visible()
    expect(form.get_by_role("link", name="Open https://blog.example")).to_have_count(0)
    assert '"0 3 * * *"' in fake.shoal("service", "inspect", "blog_db")
    web, database = inspect_task(fake, "blog_web"), inspect_task(fake, "blog_db")
    assert "MARIADB_PASSWORD_FILE=/run/secrets/password" in database["ContainerSpec"]["Env"]
    assert database["ContainerSpec"]["Secrets"][0]["SecretName"] == "blog_password"
    (constraint,) = database["Placement"]["Constraints"]
    assert constraint.startswith("node.hostname == ")
    assert web["Placement"]["Constraints"] == [constraint]


@pytest.mark.soak
def test_a_database_reuses_its_password_and_accepts_other_stacks(form: Page, fake: FakeSwarmConsole) -> None:
    fake.shoal("secret", "create", "notes_password", "-", stdin=b"from the previous stack")
    form.get_by_role("button", name="Database", exact=True).click()
    fill(form, {"Name": "notes"})
    expect(form.get_by_text("data from a previous stack with this name will be reused")).to_be_visible()
    deploy(form)
    expect(form.get_by_text("1 service is running.")).to_be_visible()
    expect(form.locator(".connection-url")).to_contain_text("@notes_db:5432")
    expect(form.get_by_role("button", name="Copy URL")).to_have_count(0)

    form.get_by_role("link", name="Deploy another app").click()
    fill(form, {"Name": "reader", "Image": "localhost/reader"})
    form.get_by_label("Additional network").select_option("notes_default")
    deploy(form)
    expect(form.get_by_text("1 service is running.")).to_be_visible()
    (network,) = inspect_task(fake, "notes_db")["Networks"]
    assert network["Target"] in [entry["Target"] for entry in inspect_task(fake, "reader_app")["Networks"]]


def test_an_app_needs_the_password_of_existing_data(form: Page, fake: FakeSwarmConsole) -> None:
    fake.shoal("secret", "create", "wiki_password", "-", stdin=b"p@ss")
    fill(form, {"Name": "wiki", "Image": "localhost/wiki"})
    choose_postgres(form)
    form.get_by_label("Node", exact=True).select_option(label="Any node")
    fill(form, {"Existing database password": "wrong", "Connection URL variable": "DB"})
    deploy(form)
    expect(form.get_by_role("alert")).to_contain_text("does not match the secret wiki_password")
    assert "wiki" not in fake.shoal("service", "ls")
    fill(form, {"Existing database password": "p@ss"})
    deploy(form)
    expect(form.get_by_text("Both services are running.")).to_be_visible()
    task = inspect_task(fake, "wiki_app")
    assert task["ContainerSpec"]["Env"] == ["DB=postgresql://postgres:p%40ss@db:5432/postgres"]
    assert not task["Placement"].get("Constraints")


def test_rejected_input_is_kept_and_the_file_can_be_edited(form: Page, fake: FakeSwarmConsole) -> None:
    fill(form, {"Name": "cache", "Image": "localhost/cache"})
    add_variable(form, "A B", "kept")
    deploy(form)
    expect(form.get_by_role("alert")).to_contain_text('Invalid variable name "A B"')
    form.get_by_label("Variable name").fill("A")
    editor = form.get_by_role("textbox", name="Stack file")
    editor.fill(editor.input_value().replace("kept", "edited"))
    expect(form.get_by_label("Image", exact=True)).to_be_disabled()
    deploy(form)
    wait_until(lambda: "cache_app" in fake.shoal("service", "ls"), what="the service is created")
    assert inspect_task(fake, "cache_app")["ContainerSpec"]["Env"] == ["A=edited"]


@pytest.mark.soak
def test_a_team_member_rolls_back_a_stack(browser: Browser, team_cluster: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    for seconds in (1000, 2000):
        limits = "{resources: {limits: {cpus: '0.1', memory: 32M}}, replicas: 0}"
        file.write_text(
            f"services: {{web: {{image: '{IMAGE}', command: sleep {seconds}, deploy: {limits}}}}}"
        )
        team_cluster.shoal(
            "stack", "deploy", "-d", "--resolve-image", "never", "-c", str(file), "shop-history"
        )
    token = team_cluster.shoal("user", "token", "bob", "--team", "shop", "--role", "deploy").strip()
    listener = f"unix://{team_cluster.folder.parent}/teams.sock"
    with console(team_cluster, team=(listener, token)) as served, browser.new_context() as context:
        page = context.new_page()
        sign_in(page, served.address)
        page.goto(f"{served.origin}/stacks/shop-history?tab=revisions")
        page.get_by_role("button", name="Changes, revision 2").click()
        expect(page.get_by_role("dialog")).to_contain_text("2000")
        page.keyboard.press("Escape")
        page.get_by_role("button", name="Roll back, revision 1").click()
        page.get_by_role("button", name="Roll back to revision 1").click()
        newest = table_rows(page, "Revisions").first
        expect(newest).to_contain_text("Restored revision 1.")
        expect(newest).to_contain_text("bob")
    team_cluster.shoal("stack", "rm", "shop-history")
