"""The guides for secret stores, CI and previews, in that order on one cluster, from a client over TLS."""

import os
from types import SimpleNamespace

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.guides import Guide
from testkit.images import saved_image
from testkit.netlab import engine_skip_reason
from testkit.pebble import pebble
from testkit.registry import REGISTRY, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(900)]

SERVER = "trap 'exit 0' TERM; echo {} >/tmp/health; httpd -f -p 80 -h /tmp & wait"
RELEASES = {"1": SERVER.format(1), "2": SERVER.format(2), "bad": "exit 3"}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if reason := engine_skip_reason():
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("guides")
    with Cluster("guides", directory) as cluster:
        manager = cluster.bring_up("--team-host", "tcp://0.0.0.0:2390", managers=1, workers=0)
        manager.set_heartbeat("20s")
        client = cluster.client()
        with (
            serve_registry([manager.host, client], directory / "registry"),
            pebble(client, [manager.host], directory / "ca") as ca,
        ):
            for tag, script in RELEASES.items():
                image = saved_image(
                    directory, "localhost/shop", {"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", script]}
                )
                push(client, image, f"shop:{tag}")
            for name in ("shop", "console", "pr-1.preview", "pr-12.preview"):
                ca.point(f"{name}.example.org", manager.address)
            acme = ("--acme-email", "me@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
            manager.shoal("swarm", "update", *acme, "--console", "console.example.org")
            manager.shoal("team", "create", "ops", "--stack", "ops")
            token = manager.shoal(
                "user", "token", "ann", "--team", "ops", "--role", "admin", "--ca", str(directory / "ca.pem")
            )
            wait_until(
                lambda: "team API listening" in manager.tail(1000), what="the listener has a certificate"
            )
            names = {
                "registry.example.org": REGISTRY,
                "m1.example.org": manager.address,
                " nginx\n": f" {REGISTRY}/shop:1\n",
            }
            curl = ("curl", "-sSf", "-m", "20", "--cacert", str(ca.issuer()))
            yield SimpleNamespace(
                manager=manager,
                open=lambda name: Guide(name, client, tmp_path_factory.mktemp("app"), names),
                fetch=lambda name, path="health", *flags: client.run(
                    *curl, *flags, f"https://{name}.example.org/{path}"
                ).strip(),
                admin={
                    "SHOAL_HOST": f"tcp://{manager.address}:2390",
                    "SHOAL_TLS_VERIFY": "1",
                    "SHOAL_CERT_PATH": str(directory),
                    "SHOAL_TOKEN": token,
                },
            )


def test_secret_stores(site, monkeypatch):
    def read_secret(service="shop_web"):
        """Return the container's ID and its password."""
        (task,) = site.manager.wait_running(service, 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        return container, site.manager.engine("exec", container, "cat", "/run/secrets/db_password")

    monkeypatch.setenv("PATH", f"{REPOSITORY}/.engines/sops/bin:{os.environ['PATH']}")
    admin = {**site.admin, "SOPS_AGE_KEY_FILE": "age.key"}
    with site.open("secret-stores.md") as guide:
        guide.shell(
            "age-keygen -o age.key; echo DB_PASSWORD=first-one >secrets.enc.env;"
            "sops encrypt -i --age $(age-keygen -y age.key) secrets.enc.env"
        )
        guide.run("sops exec-env", **admin)
        first = read_secret()
        assert first[1] == "first-one"
        guide.run("sops exec-env", **admin)
        guide.run("$(pass show", status=1, **admin)  # the store is empty
        assert read_secret() == first

        try:
            guide.shell("gpg --batch --passphrase '' --quick-gen-key ann future-default; pass init ann")
            guide.shell("echo second-one | pass insert -m shop/db")
            guide.run("$(pass show", **admin)
            assert read_secret()[1] == "second-one"
            guide.shell("echo third-one | pass insert -mf shop/db")
            guide.run("secret update", **admin)
            wait_until(lambda: read_secret()[1] == "third-one", what="the secret is rotated")
        finally:
            guide.shell("gpgconf --kill all")

        deploy = "sed 1d compose.yaml | shoal stack deploy --detach=false -c - other"
        guide.shell(f"sops exec-env secrets.enc.env '{deploy}'", **admin)
        assert read_secret("other_web")[1] == "first-one"
        guide.shell("sed -i 's/secrets: .db_password./env_file: secrets.enc.env/' compose.yaml")
        assert mentions(guide.shell("shoal up --dry-run 2>&1", **admin), "web", "encrypted with sops")
        guide.shell("shoal down --yes; shoal stack rm other", **admin)


def test_ci(site):
    with site.open("ci.md") as guide:
        token = guide.run("user token", **site.admin).split()[-1]
        member = {**site.admin, "SHOAL_TOKEN": token}
        assert "SHOAL_TOKEN" in guide.run("shoal up", TAG="1", status=1)
        guide.run("shoal up", TAG="1", SHOAL_TOKEN=token)
        assert wait_until(lambda: site.fetch("shop"), what="the certificate is issued", every=1) == "1"
        guide.run("shoal up", TAG="bad", SHOAL_TOKEN=token, status=2)
        guide.run("stack status", status=2, **member)
        assert site.fetch("shop") == "1"
        guide.run("shoal up", TAG="2", SHOAL_TOKEN=token)
        guide.run("stack status", **member)
        assert site.fetch("shop") == "2"


def test_previews_beside_production(site):
    with site.open("previews.md") as guide:
        member = {**site.admin, "SHOAL_TOKEN": guide.run("user token", **site.admin).split()[-1]}
        guide.run("preview-wildcard", **site.admin)
        for number, tag in (("1", "1"), ("12", "2")):
            guide.run("up -d", PR=number, TAG=tag, **member)
            name = f"pr-{number}.preview"
            assert (
                wait_until(lambda name=name: site.fetch(name), what="the certificate is issued", every=1)
                == tag
            )
        assert "https://console.example.org/" in site.fetch("pr-1.preview", "", "-iH", "Accept: text/html")

        guide.shell("shoal -p shop up -d", TAG="1", status=1, **member)
        hijack = "sed 's/..COMPOSE_PROJECT_NAME..preview/shop/' compose.yaml | shoal -f - -p pr-3 up -d"
        assert "shop.example.org" in guide.shell(hijack, TAG="1", status=1, **member)

        guide.run("open.txt", **member)  # without the file, nothing is removed
        assert site.fetch("pr-12.preview") == "2"
        (guide.directory / "open.txt").write_text("1\n")
        guide.run("open.txt", **member)
        assert site.fetch("pr-1.preview") == "1"
        assert site.manager.engine("volume", "ls", "-q").split() == ["pr-1_data"]
        guide.run('"pr-$PR" down', PR="1", **member)
        assert site.manager.engine("volume", "ls", "-q").split() == []
        assert site.fetch("shop") == "2"
