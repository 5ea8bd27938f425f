"""A year with one cluster: the commands of the guides, from the first deployment to the loss of every host.

The tests run in order. Each runs blocks from docs/guides with `follow` or `read`, and records what the text
says about the result with `promise`. All promises are checked again after every test, so that no guide can undo
another. Steps that a page describes only in prose are spelled out here. `not_run.py` lists the other blocks.
"""

import json
import os
import re
import shutil
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from integration.apps.examples import POSTGRES
from integration.apps.image_builder import read_tagged_name
from integration.guides.site import NEW, OLD, PROVIDER, SPARE, Site
from testkit.assertions import mentions
from testkit.certificates import self_signed
from testkit.cluster_rig import REPOSITORY
from testkit.git_server import Repository, serve_repository
from testkit.guides import find_cited_blocks
from testkit.notification_sink import HTTP_PORT
from testkit.registry import PASSWORD, REGISTRY, USER
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(2400)]

SHOP = {"db": "shop_db", "data": "shop_data", "web": "shop_web"}
"""For the pages whose examples have no project."""
CONFIRMED = {"service restore": "service restore --yes", "volume restore": "volume restore --force"}
PSQL = "PGPASSWORD=$(cat /run/secrets/db-password) timeout 60 psql -h db-primary -qAt"
TICK = "insert into ticks select count(*) + 1 from ticks"
FILL_WAL = "select pg_logical_emit_message(true, chr(120), repeat(chr(120), 1100000))"
"""More WAL than a replica may lack in an election, so that no two replicas' backups are compatible."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(stack, tmp_path_factory.mktemp("guides"))


@pytest.fixture(autouse=True)
def earlier_results_still_hold(site):
    yield
    site.check_promises()


@contextmanager
def restarting_nothing(site):
    def list_containers():
        """Return each replica's newest container, because an earlier one may still be stopping."""
        script = "shoal ps -q | xargs -r shoal inspect -f '{{.State.StartedAt}} {{.Name}}'"
        rows = sorted(row for name in site.nodes for row in site.servers[name].run(script).splitlines())
        return {row.partition(" ")[2].rsplit(".", 1)[0]: row for row in rows}

    before = list_containers()
    yield
    assert list_containers() == before


def find_nodes(site, service):
    return sorted(
        site.shell(f"shoal service ps -f desired-state=running --format {{{{.Node}}}} {service}").split()
    )


def set_version(site, version):
    site.shell(f"""sed -i 's/^VERSION = .*/VERSION = "{version}"/' app.py""")


def release(site, version):
    set_version(site, version)
    site.shell("shoal up -d")
    site.version = version


def configure_daemon(server, settings):
    settings = json.loads(server.run("cat /etc/shoal/daemon.json || echo {}")) | settings
    server.run("mkdir -p /etc/shoal; cat >/etc/shoal/daemon.json", json.dumps(settings).encode())


def query_mariadb(site, sql):
    return site.shell(f'shoal exec blog_db.1 mariadb -hdb -uroot -proot -Ne "{sql}" blog')


def query_patroni(site, sql):
    return site.shell(f"""shoal exec postgres_db.1 sh -c '{PSQL} -c "{sql}"'""")


def count_ticks(site):
    count, last = query_patroni(site, "select count(*), coalesce(max(number), 0) from ticks").split("|")
    assert count == last, "rows are missing"
    return int(count)


def lose_everything(site, new_nodes):
    """Destroy the hosts, the checkouts and the client's configuration, and keep only the recovery file."""
    recovery = (site.directory / "app/shop/shop.recovery").read_text()
    site.cloud.destroy_servers(*site.nodes)
    for name in ("app", "docker", ".cache"):
        shutil.rmtree(site.directory / name, ignore_errors=True)
    site.write("shop/shop.recovery", recovery)
    site.nodes = list(new_nodes)


def test_create_a_cluster(site):
    for name in OLD:  # maintain-hosts.md, for hosts without systemd
        configure_daemon(site.servers[name], {"reboot-command": "touch /run/rebooting"})
    site.servers["m1"].run(f"test ! -e {site.directory}/app")
    test_ca = f"--acme-server {site.ca.url} --acme-root {site.ca.root}"
    site.follow("install.md", "cluster create", {"--acme-email": f"{test_ca} --acme-email"})


def test_deploy_a_project(site):
    site.check_out("shop")
    site.point("shop")
    assert mentions(site.follow("compose.md", "shoal up -d"), "web", "start-first")
    site.promise("every node serves the shop's current version", lambda: site.serves("shop", site.version))
    with restarting_nothing(site):
        site.shell("shoal up -d")


def test_https(site):
    site.point("app")
    test_ca = {"https://ca.internal/acme/acme/directory": site.ca.url, "root.pem": str(site.ca.root)}
    site.follow("https.md", "--acme-root", test_ca)
    site.follow("https.md", "--acme-email")
    site.follow("https.md", "--name app")
    site.promise("every node serves the app", lambda: site.serves("app", "hello"))
    assert "https://app.example.org/" in site.laptop.fetch("-i", "http://app.example.org")


def test_own_certificate(site):
    pem = self_signed("own.example.org", days=90).decode()
    certificate, separator, key = pem.partition("-----BEGIN PRIVATE")
    site.write("tls/fullchain.pem", certificate)
    site.write("tls/privkey.pem", separator + key)
    site.tls.load_verify_locations(cadata=certificate)
    site.follow("https.md", "--name app", {"app": "own", "3": "1"})
    site.follow("https.md", "--web-cert", {"app": "own"}, cwd="tls")
    site.promise("a hostname without DNS has the reader's certificate", lambda: site.serves("own", "hello"))


def test_require_authentication(site):
    site.point("console", "wiki")
    site.follow("console.md", "--console console.example.org")
    assert "https://console.example.org/" in site.follow("console.md", "user invite")
    site.follow("teams.md", "team create", {"shop": "staff", "shop-*": "staff-*"})
    site.follow("https.md", "--name app", {"app": "wiki", "3": "1"})
    site.follow("https.md", "--web-login swarm", {"shop": "staff"})
    site.promise("the wiki requires a login", lambda: "//console." in site.request("wiki", status=302))
    site.promise("the wiki's API requires none", lambda: site.serves("wiki", "hello", "/api"))


def test_run_a_database(site):
    site.follow("run-a-database.md", "openssl rand")
    site.add_to_project(site.read("run-a-database.md", "image: postgres"))
    assert mentions(site.follow("run-a-database.md", "shoal up"), "shop_data", "m1")
    site.place_order()
    site.promise("the shop has every order", site.has_all_orders)
    with site.start(site.read("run-a-database.md", "port-forward")):
        psql = ". ./.env; PGPASSWORD=$DB_PASSWORD psql -h 127.0.0.1 -U postgres -Atc 'table orders'"
        assert wait_until(lambda: site.shell(psql), what="psql connects", every=1).split() == site.orders


def test_back_up_a_volume(site):
    site.follow("back-up-volumes.md", "secret create backup-keys")
    site.follow("back-up-volumes.md", "--backup-repository")
    site.follow("back-up-volumes.md", "volume backup shop_data")
    site.add_to_project(site.read("back-up-volumes.md", "backup_schedule"))
    site.shell("shoal up -d")
    site.promise(
        "backups are scheduled",
        lambda: mentions(site.shell("shoal volume inspect -f json shop_data"), "0 3 * * *"),
    )


def test_restore_a_volume_and_undo_it(site):
    saved = list(site.orders)
    site.place_order()
    assert len(site.follow("back-up-volumes.md", "volume backups").splitlines()) > 1
    site.follow("back-up-volumes.md", "volume restore shop_data", CONFIRMED)
    assert (
        json.loads(wait_until(partial(site.request, "shop", "/orders"), what="the database starts")) == saved
    )
    site.follow("back-up-volumes.md", "--backup former", CONFIRMED)
    site.wait_for_promises()


def test_restore_a_postgres_dump(site):
    site.follow("back-up-volumes.md", "pg_dumpall")
    release(site, "2")  # from a file without the dump commands
    assert mentions(site.shell("shoal volume backup shop_data"), "output")
    before_damage = str(time.time())
    site.request("shop", "/orders", "DELETE")
    site.shell("shoal volume backup shop_data")
    site.follow("back-up-volumes.md", "service restore", {**CONFIRMED, "yesterday 14:00": before_damage})


def test_restore_a_mariadb_dump(site):
    site.check_out("blog")
    site.point("blog")
    site.shell("shoal up -d; shoal project exec -T web sh -c 'echo cat >/www/uploads/photo'", cwd="blog")
    site.promise("the blog has its project files", lambda: site.serves("blog", "logo", "/static/logo.txt"))
    site.promise("the blog has its uploads", lambda: site.serves("blog", "cat", "/uploads/photo"))
    query_mariadb(site, "create or replace table posts as select 'first'")
    site.promise("the blog has its posts", lambda: query_mariadb(site, "select * from posts") == "first")
    site.follow("back-up-volumes.md", "mariadb-dump", {"shop_db": "blog_db"})
    assert mentions(site.shell("shoal volume backup blog_data"), "output")
    query_mariadb(site, "drop table posts")
    site.shell("shoal service restore --yes blog_db")


def test_back_up_the_cluster(site):
    site.follow("disaster-recovery.md", "backup enable")
    assert len(site.shell("shoal volume backups shop_data").splitlines()) > 4, (
        "earlier backups are not listed"
    )


def test_add_nodes(site):
    with site.losing_no_request(site.place_order):
        site.follow("install.md", "node add")
    site.nodes = list(OLD)
    assert len(site.shell("shoal node ls -qf role=manager").split()) == 3
    site.wait_for_promises()


def test_dns_failover(site):
    provider = {r"auth_token=TOKEN\n": f"{site.dns.secrets['powerdns']}ttl=5\n", "cloudflare": "powerdns"}
    site.follow("dns.md", "--acme-dns", provider)
    site.promise("the wildcard is served", lambda: site.serves("anything", "hello"))
    site.follow("dns.md", "--dns-failover", {"app": "shop"})
    addresses = {site.servers[name].address for name in OLD}
    wait_until(lambda: site.dns.resolve("shop.example.org") == addresses, what="DNS has every node")


def test_move_and_replicate_the_database(site):
    site.follow("move-volumes.md", "--volume-move-cmd", SHOP)
    site.follow("move-volumes.md", "volume move", {**SHOP, "w3": "m3"})
    assert find_nodes(site, "shop_db") == ["m3"]
    site.wait_for_promises()
    site.place_order()
    site.follow("move-volumes.md", "--move-volumes", {"w1": "m3"})
    assert find_nodes(site, "shop_db") in (["m1"], ["m2"])
    site.shell("shoal node update --availability active m3")
    site.follow("replicate-volumes.md", "--every 5m data", SHOP)
    site.wait_for_promises()


def test_secret_stores(site):
    def change_password(password):
        site.shell(f"echo {password} | pass insert -mf shop/db")
        site.shell(
            f'''shoal exec shop_db.1 psql -U postgres -c "alter role postgres password '{password}'"'''
        )

    site.add_to_project(site.read("secret-stores.md", "environment: DB_PASSWORD"))
    site.shell("shoal up -d; age-keygen -o age.key; mv .env secrets.enc.env")
    site.shell("sops encrypt -i --age $(age-keygen -y age.key) secrets.enc.env")
    with restarting_nothing(site):
        site.follow("secret-stores.md", "sops exec-env", SOPS_AGE_KEY_FILE="age.key")
        site.follow("secret-stores.md", "$(pass show", status=1)  # the store is empty
    try:
        site.shell("gpg --batch --passphrase '' --quick-gen-key ops future-default; pass init ops")
        change_password("second-one")
        site.follow("secret-stores.md", "$(pass show")
        site.place_order()
        change_password("third-one")
        site.follow("secret-stores.md", "secret update")
        site.place_order()
    finally:
        site.shell("gpgconf --kill all")
    site.shell("echo DB_PASSWORD=third-one >.env")


def test_sops_with_a_stack_file_and_env_file(site):
    shell = partial(site.shell, cwd="other", SOPS_AGE_KEY_FILE="../shop/age.key")
    site.write("other/compose.yaml", "services: {web: {image: IMAGE, secrets: [db_password]}}")
    site.add_to_project(site.read("secret-stores.md", "environment: DB_PASSWORD"), "other")
    shell("cp ../shop/secrets.enc.env .")
    shell("sops exec-env secrets.enc.env 'shoal stack deploy --detach=false -c compose.yaml other'")
    password = shell("shoal exec other_web.1 cat /run/secrets/db_password")
    assert shell("sops decrypt secrets.enc.env") == f"DB_PASSWORD={password}"
    shell("shoal stack rm other")
    site.write("other/compose.yaml", "services: {web: {image: IMAGE, env_file: secrets.enc.env}}")
    assert mentions(shell("shoal up --dry-run"), "web", "encrypted with sops")


def test_build_images(site):
    site.write("shop/.npmrc", "token")
    set_version(site, "3")
    site.shell(f"ssh-agent sh -ec '{site.read('build-images.md', 'shoal build')}'")
    site.version = "3"


def test_give_members_access(site):
    configure_daemon(site.servers["m1"], json.loads(site.read("teams.md", "team-hosts")))
    site.cloud.open_port(2390)
    with restarting_nothing(site):
        site.servers["m1"].run("systemctl restart shoald")
        wait_until(lambda: site.shell("shoal node ls"), what="the manager is back", every=1)
    site.follow("teams.md", "--default-limit-cpu", {"shop": "staff"})


def test_push_releases(site):
    site.shell(f"echo {PASSWORD} | shoal login -u {USER} --password-stdin {REGISTRY}")
    for tag, version in (("bad", '" + missing + "'), ("4", "4"), ("5", "5")):
        set_version(site, version)
        site.shell(f"shoal build -qt {REGISTRY}/shop:{tag} .; shoal push -q {REGISTRY}/shop:{tag}")


def test_ci(site):
    token = site.follow("ci.md", "team create shop").split()[-1]
    site.shell("cp -r ../shop/ci ../shop/compose.yaml .; sed -i /build:/d compose.yaml", cwd="job")
    site.add_to_project(site.read("ci.md", "name: shop\nservices:\n  web:\n    image:"), "job")
    job = partial(site.shell, cwd="job", DOCKER_CONFIG="empty", DB_PASSWORD="third-one", SHOAL_TOKEN=token)
    deploy = site.read("ci.md", "shoal up")
    wait = f"{deploy.splitlines()[0]}\n{site.read('ci.md', '--wait-timeout')}"
    assert "SHOAL_TOKEN" in job(deploy, TAG="4", SHOAL_TOKEN="", status=1)
    with site.losing_no_request(site.place_order):
        job(deploy, TAG="4")
        job(deploy, TAG="bad", status=2)
        job(wait, status=2)
        assert site.serves("shop", "4")
        job(deploy, TAG="5")
        job(wait)
    site.version = "5"
    assert "shop" in site.follow("teams.md", "shoal audit", {"ann": "ci"})


def test_previews(site):
    token = site.follow("ci.md", "team create previews").split()[-1]
    job = {"cwd": "preview", "DOCKER_CONFIG": "empty", "SHOAL_TOKEN": token, "SHOAL_CERT_PATH": "../shop/ci"}
    job |= {"SHOAL_HOST": f"tcp://{site.servers['m1'].address}:2390", "SHOAL_TLS_VERIFY": "1"}
    site.point("*.preview")
    site.follow("ci.md", "preview-wildcard")
    site.write("preview/compose.yaml", site.read("ci.md", "COMPOSE_PROJECT_NAME"))
    for number, tag in (("1", "4"), ("12", "5")):
        site.follow("ci.md", '"pr-$PR" up', PR=number, TAG=tag, **job)
        wait_until(partial(site.serves, f"pr-{number}.preview", tag), what="the preview is served", every=1)
    assert "//console." in site.request("pr-1.preview", "/", status=302)

    site.shell("shoal -p shop up -d", TAG="4", status=1, **job)
    mistake = "sed 's/..COMPOSE_PROJECT_NAME..preview/shop/' compose.yaml | shoal -f - -p pr-3 up -d"
    assert "shop.example.org" in site.shell(mistake, TAG="4", status=1, **job)

    site.follow("ci.md", "open.txt", **job)  # without the file, nothing is removed
    assert site.serves("pr-12.preview", "5")
    site.write("preview/open.txt", "1\n")
    site.follow("ci.md", "open.txt", **job)
    assert site.serves("pr-1.preview", "4")
    assert site.shell("shoal volume ls -q", **job) == "pr-1_data"
    site.follow("ci.md", '"pr-$PR" down', PR="1", **job)
    assert site.shell("shoal volume ls -q", **job) == ""


def test_gitops(site):
    directory = site.directory / "app/git"
    directory.mkdir()
    repository, checkout = Repository(directory), {"cwd": "git/tree"}
    web = {"image": f"{REGISTRY}/hello:1.0.0", "x-shoal": {"web": ["ops.example.org=80"]}}
    site.write("git/tree/ops/stack.yml", json.dumps({"services": {"web": web}}))
    commit = repository.push("Add the stack")
    with serve_repository(repository, host=site.provider):
        names = {"https://git.example.org/ops.git": repository.url, "shop": "ops"}
        site.follow("gitops.md", "stack.yml shop", names)
        assert commit[:7] in site.follow("gitops.md", "stack ls")
        wait_until(lambda: site.serves("ops", "80", "/port"), what="the commit is served", every=1)

        key = re.search(r"age1\w+", site.follow("gitops.md", "age-keygen", cwd="git"))[0]
        site.write("git/tree/db-password", "decrypted")
        site.shell(re.sub(r"age1\w+", key, site.read("gitops.md", "age -r", names)), **checkout)
        web["secrets"] = [{"source": "db-password", "target": "/tmp/secret"}]
        secrets = site.read("gitops.md", "file: db-password.age")
        site.write("git/tree/ops/stack.yml", f"{secrets}services: {json.dumps({'web': web})}")
        repository.push("Add a secret")
        site.follow("gitops.md", "--age-key", names)
        site.promise("the stack from Git has its secret", lambda: site.serves("ops", "decrypted", "/secret"))

        repository.push("Add a project", compose__yaml=site.read("install.md", "services:", {"app": "docs"}))
        site.follow(
            "gitops.md",
            "#main:compose.yaml",
            {"https://git.example.org/shop.git": repository.url, "up": "up -p docs"},
        )
        wait_until(lambda: site.serves("docs", "80", "/port"), what="the project is served", every=1)
        site.shell("shoal stack unfollow ops; shoal stack rm docs")


def test_image_updates(site):
    site.push_hello("1.1.0")
    site.follow("image-updates.md", "--auto-update minor", {"web": "own"})
    site.follow("image-updates.md", "--auto-update-at", {"0 4 * * 1-5": "* * * * *"})
    site.promise("the new image runs", lambda: site.serves("own", "1.1.0", "/version"))
    site.follow("image-updates.md", "--auto-update-at")
    assert "1.1.0" in site.follow("image-updates.md", "service why", {"web": "own"})


def test_alerts(site):
    received = site.directory / "alerts"
    sink = (sys.executable, str(REPOSITORY / "testkit/notification_sink.py"), PROVIDER, str(received))
    site.provider.start(*sink, log=site.directory / "alerts.log")
    wait_until(received.exists, what="the receiver listens")
    chat = {"https://hooks.slack.com": f"slack+http://{PROVIDER}:{HTTP_PORT}"}
    site.follow("alerts.md", "swarm update --notify https", chat)
    site.follow("alerts.md", "ops-chat", {**chat, "XXXX": "YYYY"})
    assert site.follow("alerts.md", "swarm update --notify-test").count("delivered") == 2
    assert "delivered" in site.follow("alerts.md", "team update", chat)
    assert len(received.read_text().splitlines()) >= 3


def test_bad_release(site):
    site.follow("monitor.md", "--keep-logs", SHOP)
    with site.losing_no_request(site.place_order):
        release(site, "6")
        release(site, "7")  # no container protects the image of version 6 any longer
        site.edit("shop/app.py", "import psycopg2", "import psycopg9")
        assert "No module named 'psycopg9'" in site.shell("shoal up -d", status=2)
        site.edit("shop/app.py", "import psycopg9", "import psycopg2")
    assert "failed" in site.follow("rollback.md", "shoal stack status shop", status=2)
    site.follow("rollback.md", "--wait", status=2)
    assert "of shop failed" in site.follow("monitor.md", "shoal status --since 12h")


def test_rollback(site):
    history = site.follow("rollback.md", "shoal project history")
    _, sixth, *_ = re.findall(r"^[ *]+(\d+)  .*  (?:live|replaced)  ", history, re.MULTILINE)
    assert "service shop_web" in site.follow("rollback.md", "--revision", {"2": sixth})
    preview, undo, restore = site.read("rollback.md", "--to", {"7": sixth}).splitlines()
    with site.losing_no_request(site.place_order):
        with restarting_nothing(site):
            site.shell(preview)
        site.shell(undo)
        assert site.serves("shop", "7")
        site.shell(restore)
        assert site.serves("shop", "6")
        site.follow("rollback.md", "--wait")
        release(site, "8")


def test_upgrade(site):
    """The new version is the installed client with an edited file."""
    module = next(site.laptop.venv.glob("lib/*/site-packages/shoal_common/version.py"))
    with site.losing_no_request(site.place_order):
        with restarting_nothing(site):
            site.follow(
                "upgrade.md",
                "--dry-run",
                {"uv tool install --python 3.15 --reinstall .": f"echo '# New' >>{module}"},
            )
            site.shell("shoal up -d")
        site.shell("shoal stack rollback shop")
    site.version = "6"
    for name in site.nodes:
        site.servers[name].run("grep '# New' /opt/shoal/lib/*/site-packages/shoal_common/version.py")


def test_reboot(site):
    def find_rebooting():
        return [name for name in site.nodes if site.servers[name].run("find /run/rebooting || true")]

    rebooted, pool = [], ThreadPoolExecutor()
    with site.losing_no_request(partial(site.request, "app")):
        command = pool.submit(site.shell, site.read("maintain-hosts.md", "--all", {"w1 w2": "m3"}))
        pool.shutdown(wait=False)  # a failure must not wait for the command
        while not command.done():
            wait_until(lambda: command.done() or find_rebooting(), what="a reboot", seconds=300, every=1)
            for name in find_rebooting():
                site.servers[name].reboot()
                rebooted.append(name)
        command.result()
    assert sorted(rebooted) == [*OLD, "m3"]
    site.wait_for_promises()


def test_find_failed_requests(site):
    site.request("shop", "/orders/%00", "POST", status=500)
    wait_until(lambda: "00 status=500" in site.follow("https.md", "--requests"), what="a log line", every=1)


def test_take_snapshots(site):
    m1 = site.servers["m1"]
    assert "leader" in m1.run(site.read("repair-managers.md", "shoald recover"))
    site.follow("repair-managers.md", "--snapshot-every", {"age1...": "$(age-keygen -y age.key)"})
    wait_until(
        lambda: m1.run("grep -rl age-encryption /var/backups/shoal || true"), what="an encrypted snapshot"
    )
    site.follow("upgrade.md", "snapshot save")
    try:
        site.follow("repair-managers.md", "snapshot inspect", {"FILE": "state.snap"})
    finally:
        site.shell("gpgconf --kill all")


def test_restore_a_snapshot(site):
    m1, *others = (site.servers[name] for name in OLD)
    site.shell(
        f"ssh root@{m1.address} 'cat >/root/state.snap' <state.snap; echo x | shoal config create late -"
    )
    with restarting_nothing(site):
        for server in (m1, *others):
            server.run("systemctl stop shoald")
        values = {"FILE": "/root/state.snap", "ADDRESS": m1.address, "NAME": "m1"}
        print(m1.run(site.read("repair-managers.md", "shoald restore", values)))
        for server in others:
            server.run("systemctl start shoald")
        wait_until(lambda: site.shell("shoal node ls").count("Ready") == 3, what="the nodes return", every=3)
        site.shell("shoal node promote m2 m3")
        wait_until(
            lambda: site.shell("shoal node ls").count("Reachable") == 2, what="three managers", every=3
        )
    assert "late" not in site.shell("shoal config ls").split()


def test_highly_available_database(site):
    shutil.copytree(REPOSITORY / "stack_specs/examples", site.directory / "app", dirs_exist_ok=True)
    bases = {
        service: {"build": {"args": {"BASE": f"{REGISTRY}/{read_tagged_name(image)}"}}}
        for service, image in POSTGRES.images.items()
    }
    site.write("postgres/compose.override.yaml", json.dumps({"services": bases}))
    site.follow("highly-available-database.md", "secret create db-password", cwd="postgres")
    assert "Leader" in site.follow("highly-available-database.md", "patronictl list")
    assert find_nodes(site, "postgres_db") == site.nodes
    query_patroni(site, f"create table ticks (number int); {TICK}")
    # The other databases have no replicas, and would stop with their node.
    spare = min({*site.nodes} - {*find_nodes(site, "shop_db"), *find_nodes(site, "blog_db")})
    site.follow("highly-available-database.md", "--availability drain", {"m2": spare})
    wait_until(
        lambda: site.shell("shoal exec postgres_db.1 patronictl list").count("streaming") == 2,
        what="the replica is back",
        every=3,
    )
    site.wait_for_promises()


def test_back_up_during_writes(site):
    loop = f'while sleep 1; do {PSQL} -c "{TICK}" -c "{FILL_WAL}"; done >/dev/null'
    site.shell(f"shoal exec -d postgres_db.1 sh -c '{loop}'")
    site.place_order()
    before = count_ticks(site)
    site.promise("Patroni has every row", lambda: count_ticks(site) > before)
    site.shell("shoal cluster backup run")
    after = count_ticks(site)
    wait_until(lambda: count_ticks(site) > after, what="the writes have outlasted the backup")
    site.follow("disaster-recovery.md", "backup verify")


def test_restore_the_cluster_although_the_client_and_the_leader_are_killed(site):
    site.ca.stop()  # so the certificates can only come from the backup
    lose_everything(site, NEW)
    hosts = {f"203.0.113.{number}": site.servers[name].address for number, name in enumerate(NEW, 7)}
    restore, first = site.read("disaster-recovery.md", "--restore", hosts).strip(), site.servers[NEW[0]]
    assert "no changes" in site.shell(f"{restore} --dry-run")
    with site.start(restore) as client:
        for line in client.stdout:
            print(line, end="", flush=True)
            if line.startswith("restored "):
                os.killpg(client.pid, signal.SIGKILL)
    assert client.returncode == -signal.SIGKILL
    leader = first.run("shoal node ls --format '{{.Hostname}} {{.ManagerStatus}}' | grep Leader").split()[0]
    assert "cluster_restore_unfinished" in first.run("shoal status --format json || true")
    site.servers[leader].run("kill -KILL $(cat /run/unit.pid); systemctl restart shoald")
    wait_until(lambda: first.run("shoal node ls -q || true"), what="the cluster has a leader", every=1)

    report = site.shell(restore)
    assert mentions(report, "postgres_data.3", "restored", "ago")
    assert mentions(report, "blog.example.org", first.address)
    assert find_nodes(site, "postgres_db") == site.nodes
    query_patroni(site, TICK)
    site.place_order()


def test_activate_the_restored_cluster(site):
    addresses = {site.servers[name].address for name in NEW}
    assert site.dns.resolve("shop.example.org").isdisjoint(addresses)
    site.follow("disaster-recovery.md", "cluster activate")
    wait_until(lambda: site.dns.resolve("shop.example.org") == addresses, what="DNS has the new nodes")
    site.shell("shoal stack rollback shop")
    site.version = "8"


def test_restore_the_restored_cluster_on_one_host(site):
    del site.promises["Patroni has every row"]
    site.shell("shoal -p postgres down --yes; shoal cluster backup run")
    lose_everything(site, [SPARE])
    site.shell(f"shoal cluster create root@{site.servers[SPARE].address} --restore shop.recovery")
    site.place_order()
    site.shell("shoal cluster activate")
    problem = wait_until(partial(site.shell, "shoal status", status=1), what="one host can't replicate")
    assert mentions(problem, "shop_data", "replica")
    site.shell("shoal volume replicate --rm shop_data; shoal status")


def test_every_cited_block_was_reached(site):
    assert site.followed == find_cited_blocks(Path(__file__))
