"""The settings page shows and changes what `shoal swarm update` sets, and never displays a secret."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from integration.console.conftest import follow
from shoal_common.api.cluster_settings import CLUSTER_SETTINGS
from testkit.api_client import send_request
from testkit.cluster_rig import Daemon
from testkit.restic_repository import make_repository


@pytest.fixture
def manager(first: Daemon, page: Page, said: list[str]) -> Iterator[Daemon]:
    """The shared cluster. Its settings and secrets are restored afterwards."""
    spec, secrets = first.get("/swarm")["Spec"], list_secrets(first)
    yield first
    version = first.get("/swarm")["Version"]["Index"]
    restored = {**spec, "Labels": spec.get("Labels") or {}}
    removals = "".join(f"&removeLabel={label}" for label in CLUSTER_SETTINGS)
    assert send_request(first, "POST", f"/swarm/update?version={version}{removals}", restored).status == 200
    for name in list_secrets(first) - secrets:
        first.shoal("secret", "rm", name)
    said[:] = [line for line in said if "400 (Bad Request)" not in line]  # rejected values


def list_secrets(manager: Daemon) -> set[str]:
    return {secret["Spec"]["Name"] for secret in manager.get("/secrets")}


def read_setting(manager: Daemon, name: str) -> str:
    return str(manager.get("/swarm")["Spec"]["Labels"].get(f"io.shoal.{name}", ""))


def save(form: Locator) -> None:
    form.get_by_role("button", name="Save").click()


def test_acme_errors_appear_beside_their_field(page: Page, manager: Daemon) -> None:
    manager.shoal("swarm", "update", "--acme-email", "ann@example.org", "--acme-server", "localhost")
    page.goto("/nodes")
    page.get_by_role("navigation").get_by_role("link", name="Settings").click()
    form = page.get_by_role("form", name="TLS certificates")
    expect(form.get_by_label("Email address")).to_have_value("ann@example.org")
    server = form.get_by_label("Directory URL")
    server.fill("ftp://localhost")
    form.get_by_label("External account binding").select_option(label="New secret…")
    form.get_by_label("Key ID and HMAC key").fill("kid=1\nhmac=c3dvcmRmaXNo")
    save(form)
    expect(form.get_by_role("alert")).to_contain_text("Invalid ACME directory URL")
    expect(server).to_be_focused()
    assert "acme-eab" not in list_secrets(manager)

    manager.shoal("swarm", "update", "--acme-email", "bob@example.org")  # must not be overwritten
    server.fill("https://localhost/directory")
    server.press("Enter")
    expect(form.get_by_role("status")).to_have_text("Saved.")
    assert [read_setting(manager, f"acme-{name}") for name in ("email", "server", "eab")] == [
        "bob@example.org",
        "https://localhost/directory",
        "acme-eab",
    ]
    expect(form.get_by_label("External account binding")).to_have_value("acme-eab")
    expect(form.get_by_label("Key ID and HMAC key")).to_have_value("")


@pytest.mark.soak
def test_backups_are_enabled_with_a_generated_password_and_disabled(
    page: Page, manager: Daemon, tmp_path: Path, said: list[str]
) -> None:
    page.goto("/settings")
    page.get_by_role("button", name="Search").click()
    page.keyboard.type("backups")
    page.get_by_role("option", name="Backup settings").click()
    form, heading = (
        page.get_by_role("form", name="Volume backups"),
        page.get_by_role("heading", name="Volume"),
    )
    expect(page.locator("section.card:visible").first).to_contain_text("shoal cluster backup enable")
    expect(heading).to_contain_text("Disabled")
    form.get_by_label("Repository").fill(str(tmp_path))
    assert len(form.get_by_label("Encryption password").input_value()) == 24
    form.get_by_label("Storage credentials").fill("LD_PRELOAD=x")
    save(form)
    expect(form.get_by_role("alert")).to_contain_text("unsupported variable")
    form.get_by_label("Storage credentials").fill("")
    (tmp_path / "file").touch()
    make_repository(tmp_path / "existing", "another password")
    for path, cause in ((tmp_path / "file" / "backups", "directory"), (tmp_path / "existing", "password")):
        form.get_by_label("Repository").fill(str(path))
        save(form)
        expect(form.locator(".deeds > .failed")).to_contain_text(cause)
        assert (read_setting(manager, "backup-repository"), list_secrets(manager)) == ("", set())
    said.clear()
    form.get_by_label("Repository").fill(str(tmp_path))
    save(form)
    expect(heading).to_contain_text("Enabled")
    assert read_setting(manager, "backup-repository") == str(tmp_path)
    assert read_setting(manager, "backup-keys") in list_secrets(manager)
    follow(page, "/secrets")
    expect(page.get_by_role("row", name="backup-keys")).to_contain_text("Required by volume backups")
    follow(page, "/settings?tab=backups")
    form.get_by_label("Repository").fill("")
    save(form)
    expect(heading).to_contain_text("Disabled")
    assert read_setting(manager, "backup-repository") == ""


@pytest.mark.soak
def test_sso_uses_an_existing_secret(page: Page, manager: Daemon) -> None:
    manager.shoal("secret", "create", "company-key", "-", stdin=b"swordfish")
    page.goto("/settings?tab=sso")
    form = page.get_by_role("form", name="Single sign-on")
    form.get_by_label("Issuer URL").fill("http://localhost")
    form.get_by_label("Client ID").fill("shoal")
    form.get_by_label("Client secret", exact=True).select_option("company-key")
    save(form)
    expect(form.get_by_role("status")).to_contain_text("Invalid issuer")
    form.get_by_label("Issuer URL").fill("https://localhost")
    save(form)
    expect(form.get_by_role("status")).to_have_text("Saved.")
    assert (
        read_setting(manager, "sign-in-provider")
        == "issuer=https://localhost,client=shoal,secret=company-key"
    )


@pytest.fixture
def webhook(first: Daemon) -> Iterator[tuple[str, list[str]]]:
    """A receiver on the loopback interface of the manager: its URL, and the paths that were posted to."""
    paths = list[str]()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            paths.append(self.path)
            self.send_response(200)
            self.end_headers()

    with first.host.inside():
        server = HTTPServer(("127.0.0.1", 0), Handler)
    with server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}", paths
        server.shutdown()
        thread.join()


@pytest.mark.soak
def test_receivers_are_added_tested_and_removed(
    page: Page, manager: Daemon, webhook: tuple[str, list[str]]
) -> None:
    url, paths = webhook
    manager.shoal("swarm", "update", "--notify", f"nodes={url}/swordfish")
    page.goto("/settings?tab=notifications")
    rows = page.get_by_role("table", name="Receivers").get_by_role("row")
    expect(rows.filter(has_text=url)).to_contain_text("Node problems")
    page.get_by_role("button", name="Add receiver").click()
    page.get_by_label("Receiver URL", exact=True).fill("ftp://localhost/hunter2")
    page.get_by_label("Service updates").check()
    page.get_by_role("button", name="Add", exact=True).click()
    expect(page.locator(".settings .deeds > .failed")).to_contain_text("nsupported URL scheme")
    page.get_by_label("Receiver URL", exact=True).fill(f"{url}/hunter2")
    page.get_by_role("button", name="Add", exact=True).click()
    expect(rows.filter(has_text="Secret notify-127.0.0.1")).to_contain_text("Service updates")
    masked, added = read_setting(manager, "notify").split()
    assert masked.startswith(f"nodes={url}/redacted-")
    assert added == "problems,soon,deploys=secret:notify-127.0.0.1"

    page.get_by_role("button", name="Send test notification").click()
    expect(page.get_by_text("Delivered to")).to_have_count(2)
    assert set(paths) == {"/swordfish", "/hunter2"}
    assert "swordfish" not in page.content()
    assert "hunter2" not in page.content()

    page.get_by_role("button", name="Edit, Secret notify-127.0.0.1").click()
    page.get_by_label("Service updates").uncheck()
    page.get_by_role("button", name="Save").click()
    expect(rows.filter(has_text="Secret notify-127.0.0.1")).not_to_contain_text("Service updates")
    page.get_by_role("button", name=f"Remove, {url}").click()
    page.get_by_role("button", name="Remove receiver").click()
    expect(rows.filter(has_text=url)).to_have_count(0)
    assert read_setting(manager, "notify") == "secret:notify-127.0.0.1"
