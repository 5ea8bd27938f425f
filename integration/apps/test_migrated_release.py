"""After a Django migration that the previous version can't write to, a rollback must not make things worse.

Three projects get the same release, whose web process exits every 30 seconds. They differ only in their
`failure_action`. A visitor places orders throughout.
"""

import json
import shlex
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from integration.apps.rig import Rig, start_rig
from testkit.assertions import mentions
from testkit.netlab import run_parallel
from testkit.registry import REGISTRY
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]

ACTIONS = {"plain": "", "control": "pause", "explicit": "rollback"}
LIFETIME, PAUSE = 30, 0.5
FILES = {
    "Dockerfile": f"FROM {REGISTRY}/django:3\nCOPY . /app\nENV DJANGO_SETTINGS_MODULE=settings PYTHONPATH=/app\n",
    "settings.py": """
SECRET_KEY, ALLOWED_HOSTS, INSTALLED_APPS, ROOT_URLCONF = "test", ["*"], ["shop"], "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "postgres", "USER": "postgres", "PASSWORD": "test",
}}
""",
    "wsgi.py": "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n",
    "worker.py": """
import time, django
django.setup()
from shop.models import Order
while True:
    Order.objects.filter(is_sent=False).update(is_sent=True)
    time.sleep(2)
""",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models
class Order(models.Model):
    is_sent = models.BooleanField(default=False)
""",
    "shop/urls.py": """
from django.http import HttpResponse
from django.urls import path
from shop.models import Order
def place_order(request):
    Order.objects.create()
    return HttpResponse("placed", headers={"Content-Length": 6})
urlpatterns = [path("", place_order)]
""",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_initial.py": """
from django.db import migrations, models
class Migration(migrations.Migration):
    operations = [migrations.CreateModel("Order", [
        ("id", models.AutoField(primary_key=True)), ("is_sent", models.BooleanField(default=False)),
    ])]
""",
}
ADDITIONS = {
    "wsgi.py": f"import os, threading\nthreading.Timer({LIFETIME}, os._exit, [3]).start()  # gunicorn exits too\n",
    "shop/models.py": '    currency = models.TextField(default="EUR")\n',
    "shop/migrations/0002_currency.py": """
from django.db import migrations, models
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.AddField("Order", "currency", models.TextField(default="EUR"))]
""",
}


def render_file(name: str) -> str:
    app = {
        "build": ".",
        "init": True,
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
    }
    services = {
        "db": {
            "image": f"{REGISTRY}/postgres:15",
            "environment": {"POSTGRES_PASSWORD": "test"},
            "x-shoal": {"readiness": {"tcp": 5432}},
        },
        "migrate": {
            **app,
            "command": "python -m django migrate",
            "depends_on": {"db": {"condition": "service_healthy"}},
        },
        "worker": {**app, "command": "python -m worker", "restart": "always"},
        "django": {
            **app,
            "command": "gunicorn --bind 0.0.0.0:8000 wsgi",
            "x-shoal": {"web": {"routes": f"{name}.test=8000", "plain": True}, "update_reserve": True},
            "deploy": {"update_config": {"failure_action": ACTIONS[name]}} if ACTIONS[name] else {},
        },
    }
    return json.dumps({"name": name, "services": services})


@pytest.fixture
def node() -> Iterator[Rig]:
    with (
        tempfile.TemporaryDirectory(prefix="apps-", ignore_cleanup_errors=True) as name,
        start_rig("django", Path(name), ("django", "postgres"), workers=0) as rig,
    ):
        yield rig


def test_release_stays_unless_a_rollback_was_requested(node: Rig, tmp_path: Path) -> None:
    manager = node.manager

    def run(name: str, *arguments: str) -> str:
        return manager.shoal(
            "project", "--file", str(tmp_path / name / "compose.yaml"), *arguments, timeout=900
        )

    def deploy(name: str, files: dict[str, str]) -> None:
        for path, text in files.items():
            (tmp_path / name / path).parent.mkdir(parents=True, exist_ok=True)
            with (tmp_path / name / path).open("a") as file:
                file.write(text)
        run(name, "up", "-d")

    def wait_for_build(name: str, *, is_new: bool) -> None:
        def has_build() -> bool:
            models = (
                run(name, "exec", "-T", service, "cat", "/app/shop/models.py")
                for service in ("worker", "django")
            )
            return all(("currency" in text) == is_new for text in models)

        wait_until(has_build, what=f"both services of {name} run one build", seconds=300, every=5)

    def wait_for_problem(name: str) -> str:
        """Return the remedy of the project's only problem, once that names the migration."""

        def find() -> str:
            (problem,) = (
                item for item in manager.get("/shoal/status")["Troubles"] if f"{name}_" in json.dumps(item)
            )
            return problem["Cure"]["Command"] if mentions(json.dumps(problem), f"{name}_migrate") else ""

        return wait_until(find, what=f"one problem names the migration of {name}", seconds=300, every=3)

    run_parallel(lambda name: deploy(name, {**FILES, "compose.yaml": render_file(name)}), ACTIONS)
    with ExitStack() as cleanup:
        visitors = {
            name: cleanup.enter_context(
                Traffic(
                    node.outside,
                    [manager.address],
                    port=80,
                    host_name=f"{name}.test",
                    keep_alive_clients=0,
                    one_shot_clients=1,
                    pause=PAUSE,
                )
            )
            for name in ACTIONS
        }

        def measure(name: str, since: float) -> float:
            """Return the share of the time in which orders succeeded.

            A share of the requests would hide slow failures, because the visitor sends fewer of those.
            """
            samples = visitors[name].between(since, time.monotonic())
            placed = sum(sample.seconds + PAUSE for sample in samples if sample.body == "placed")
            total = sum(sample.seconds + PAUSE for sample in samples)
            print(f"{name}: orders succeeded for {placed:.0f} of {total:.0f} s")
            return placed / max(total, PAUSE)

        run_parallel(lambda name: deploy(name, ADDITIONS), ACTIONS)
        released_at = time.monotonic()
        wait_for_problem("plain")
        wait_for_build("explicit", is_new=False)
        rolled_back_at = time.monotonic()
        time.sleep(LIFETIME)
        assert measure("explicit", rolled_back_at + 10) == 0
        print(manager.get("/shoal/status")["Troubles"])
        remedy = shlex.split(wait_for_problem("explicit"))
        assert remedy == ["shoal", "rollback", "-p", "explicit", "--to", "2"]
        manager.shoal(*remedy[1:])
        returned_at = time.monotonic()
        wait_for_build("explicit", is_new=True)
        wait_until(lambda: measure("explicit", returned_at) > 0.5, what="orders succeed again", every=5)
        wait_for_build("plain", is_new=True)
        # The projects may differ by one restart.
        assert measure("plain", released_at) > max(0.5, measure("control", released_at) - 0.1)


def render_startup_file(name: str, *, is_new: bool) -> str:
    """Return a project whose web container migrates when it starts, so that Shoal sees no job."""
    files = {
        path: FILES.get(path, "") + (ADDITIONS.get(path, "") if is_new else "") for path in FILES | ADDITIONS
    }
    writes = "".join(
        f"printf %s {shlex.quote(text)} >{path}; " for path, text in files.items() if is_new or path in FILES
    )
    start = "python -m django migrate && exec gunicorn --bind 0.0.0.0:8000 wsgi"
    services = json.loads(render_file(name))["services"]
    del services["django"]["build"]
    services["django"] |= {
        "image": f"{REGISTRY}/django:3",
        "command": ["sh", "-c", f"mkdir -p /app/shop/migrations; cd /app; {writes}{start}"],
        "environment": {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": "/app"},
        "depends_on": {"db": {"condition": "service_healthy"}},
    }
    return json.dumps({"name": name, "services": {key: services[key] for key in ("db", "django")}})


def test_release_that_migrates_at_startup_is_held(node: Rig, tmp_path: Path) -> None:
    manager, file = node.manager, tmp_path / "compose.yaml"
    for is_new in (False, True):
        file.write_text(render_startup_file("plain", is_new=is_new))
        manager.shoal("project", "--file", str(file), "up", "-d", timeout=900)
    with Traffic(
        node.outside,
        [manager.address],
        port=80,
        host_name="plain.test",
        keep_alive_clients=0,
        one_shot_clients=1,
        pause=PAUSE,
    ) as visitor:
        wait_until(
            lambda: manager.problems("rollback_withheld"), what="the release is held", seconds=200, every=2
        )
        held_at = time.monotonic()
        time.sleep(2 * LIFETIME)
        samples = visitor.between(held_at, time.monotonic())
    placed = sum(sample.body == "placed" for sample in samples)
    print(f"{placed} of {len(samples)} orders")
    assert manager.problems("rollback_withheld")
    assert placed > len(samples) / 3
