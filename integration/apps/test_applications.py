"""Common applications work under `shoal up` with the Compose files that their documentation recommends.

test_acceptance.py covers PostgreSQL, RabbitMQ and a Python application together.
"""

from urllib.parse import urlencode

import pytest

from integration.apps.rig import Project, Rig
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

BLOG = """
name: blog
services:
  wordpress:
    image: ${REGISTRY}/wordpress:6
    ports: ["8080:80"]
    environment: {WORDPRESS_DB_HOST: db, WORDPRESS_DB_USER: blog, WORDPRESS_DB_PASSWORD: secret, TZ: UTC}
    depends_on:
      db: {condition: service_healthy}
  db:
    image: ${REGISTRY}/mariadb:10.11
    environment:
      {MARIADB_ROOT_PASSWORD: root, MARIADB_DATABASE: wordpress, MARIADB_USER: blog, MARIADB_PASSWORD: secret, TZ: UTC}
    healthcheck:
      test: [CMD, mariadb, -hdb, -ublog, -psecret, -e, select 1]
      interval: 2s
      retries: 100
"""


def test_wordpress_keeps_its_site_and_uploads_and_mariadb_imports_a_dump(rig: Rig, project: Project) -> None:
    project.write(BLOG)
    project.check("up", "-d")
    assert "weblog_title" in rig.fetch(8080, "/wp-admin/install.php?step=1")
    form = {
        "weblog_title": "Tide tables",
        "user_name": "editor",
        "admin_password": "a long password",
        "admin_password2": "a long password",
        "admin_email": "editor@blog.test",
    }
    assert "Success!" in rig.request(8080, "/wp-admin/install.php?step=2", urlencode(form))[1]
    project.exec("wordpress", "sh", "-c", "echo uploaded > wp-content/note.txt")

    # Both services keep their data in the VOLUME of their image.
    project.write(BLOG.replace("TZ: UTC", "TZ: Europe/Paris"))
    for command in ("up -d", "stop", "start"):
        project.check(*command.split())
    assert "<title>Tide tables" in rig.fetch(8080, "/")
    assert rig.fetch(8080, "/wp-content/note.txt") == "uploaded\n"

    login = ("-hdb", "-ublog", "-psecret", "wordpress")
    update = b"update wp_options set option_value = 'Moon phases' where option_name = 'blogname';"
    project.check("run", "--rm", "-T", "db", "mariadb", *login, stdin=update)
    assert "<title>Moon phases" in rig.fetch(8080, "/")


REDIS = """
name: replicated
services:
  primary:
    image: ${REGISTRY}/redis:7
    hostname: redis-1
    command: --repl-diskless-sync-delay 0
    deploy: {placement: {constraints: [node.hostname == w1]}}
  replica:
    image: ${REGISTRY}/redis:7
    command: --replicaof redis-1 6379
    depends_on: [primary]
    deploy: {placement: {constraints: [node.hostname == w2]}}
"""


def test_redis_saves_on_shutdown_and_replicates_to_another_node_by_hostname(project: Project) -> None:
    def wait_for_count(count: int) -> None:
        wait_until(
            lambda: project.exec("replica", "redis-cli", "get", "visits") == str(count),
            what=f"the replica has counted {count}",
        )

    def increment() -> str:
        wait_until(lambda: project.exec("primary", "redis-cli", "ping") == "PONG", what="Redis is ready")
        return project.exec("primary", "redis-cli", "incr", "visits")

    project.write(REDIS)
    project.check("up", "-d")
    assert increment() == "1"
    wait_for_count(1)

    project.check("restart", "primary")
    assert increment() == "2"
    wait_for_count(2)


PROXY = """
name: proxied
services:
  proxy:
    image: ${REGISTRY}/nginx:1.22
    ports: ["8081:80"]
    environment: {GREETING: hello}
    volumes: ["./templates:/etc/nginx/templates:ro"]
    healthcheck: {test: [CMD, curl, -f, http://localhost/greeting]}
    depends_on: [site]
  site:
    image: ${REGISTRY}/nginx:1.22
"""
TEMPLATE = """
server {
    listen 80;
    location /greeting { return 200 "${GREETING}"; }
    location / { proxy_pass http://site; }
}
"""


def test_nginx_resolves_its_upstream_once_and_serves_as_soon_as_up_returns(
    rig: Rig, project: Project
) -> None:
    project.write(PROXY)
    project.write(TEMPLATE, "templates/default.conf.template")
    project.check("up", "-d")
    assert rig.fetch(8081, "/greeting") == "hello"

    project.write(PROXY.replace("hello", "welcome"))
    project.check("up", "-d")
    assert rig.request(8081, "/greeting") == (200, "welcome")

    # The proxy keeps the address that it resolved when it started.
    project.check("up", "-d", "--force-recreate", "--no-deps", "site")
    assert "Welcome to nginx" in rig.fetch(8081, "/", node="w2")

    project.check("stop", "proxy")
    assert '"GET /greeting HTTP/1.1" 200' in project.check("logs", "proxy")
