"""With the GitOps guide's commands, an application starts to deploy on push while its database keeps running."""

import json
import shlex
import tempfile
from pathlib import Path

import pytest

from integration.apps.image_builder import REPOSITORY
from integration.apps.rig import start_rig
from testkit.git_server import Repository, serve_repository
from testkit.guides import find_block
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
APP = (REPOSITORY / "integration/guides/shop/app.py").read_text()
FILES = {
    "compose.yaml": """\
name: shop
services:
  web:
    build: {context: ., args: [REGISTRY]}
    environment: {GREETING: "${GREETING:-default}"}
    secrets: [db_password]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: ${REGISTRY}/postgres:15
    environment: {POSTGRES_PASSWORD: "${DB_PASSWORD:-changeme}"}
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 5s, retries: 100}
secrets:
  db_password: {environment: DB_PASSWORD}
""",
    "compose.prod.yaml": "services: {web: {ports: ['8000:80']}}",
    "Dockerfile": """\
ARG REGISTRY
FROM ${REGISTRY}/python:3.11
WORKDIR /app
COPY app.py .
COPY theme static
CMD ["gunicorn", "--bind", "0.0.0.0:80", "app:app"]
""",
    "app.py": APP,
    ".gitignore": ".env",
    ".env": "DB_PASSWORD=swordfish\nGREETING=hello\n",
}


@pytest.mark.timeout(1200)
def test_application_deploys_on_push_without_restarting_its_database(tmp_path):
    shop, theme = Repository(tmp_path, "shop"), Repository(tmp_path, "theme")
    theme.push("Blue", color="blue")
    shop.add_submodule("theme", theme)
    shop.push("First", **FILES)
    with (
        tempfile.TemporaryDirectory(prefix="apps-") as directory,
        start_rig("gitguide", Path(directory), ("python", "postgres"), workers=0) as rig,
        serve_repository(shop, host=rig.outside),
        rig.open_project(shop.tree) as project,
    ):

        def follow(page, excerpt):
            command = find_block(page, excerpt).code.replace("https://git.example.org/shop.git", shop.url)
            print(project.check(*shlex.split(command)[1:]))

        def read_start_time():
            return project.exec("db", "psql", "-U", "postgres", "-Atc", "select pg_postmaster_start_time()")

        shop.git("remote", "add", "origin", shop.url)
        follow("gitops.md", "up -d -f")
        rig.fetch(8000, "/health")
        assert rig.request(8000, "/orders/hat", "")[0] == 200
        started_at = read_start_time()

        follow("gitops.md", "compose.prod.yaml --git")
        theme.push("Green", color="green")
        shop.git("-C", "theme", "pull", "--quiet")
        shop.push("Update the theme")
        wait_until(
            lambda: rig.fetch(8000, "/static/color") == "green", what="the push is live", seconds=400, every=2
        )
        assert project.exec("web", "printenv", "GREETING") == "hello"

        project.write(FILES[".env"].replace("hello", "welcome"), ".env")
        follow("gitops.md", "--local-files")
        assert project.exec("web", "printenv", "GREETING") == "welcome"
        assert json.loads(rig.fetch(8000, "/orders")) == ["hat"]
        assert read_start_time() == started_at
