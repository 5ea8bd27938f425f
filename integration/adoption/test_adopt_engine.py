"""An engine leaves its swarm with every container running, and comes back; a step that was killed at any of
its writes can be continued.
"""

import json
import select
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from bench.docker_swarm import DockerSwarm
from node_agent.host_tools.adoption import freezer
from node_agent.host_tools.adoption.steps import STEPS
from testkit.api_client import get
from testkit.images import FOREVER
from testkit.netlab import Engine, Host, Lab
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
CLUSTER = "shoalcluster"
WEB = ("sh", "-c", "trap 'exit 0' TERM; httpd -p 80; sleep 100000 & wait")
SETTINGS = '{\n    "debug": false\n}\n'


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab("adopt") as lab:
        yield lab


@pytest.fixture(scope="module")
def caller(lab: Lab) -> Host:
    """A client outside."""
    return lab.host("caller", "10.96.0.9/24")


@pytest.fixture(scope="module")
def engine(lab: Lab, archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Engine:
    """A swarm of one node: a service with anonymous volumes, one with a port, and two containers of no
    service, one of `run --rm`.
    """
    swarm = DockerSwarm(lab, tmp_path_factory.mktemp("adopt"), "10.96.0", archive=archive, image="lab")
    (engine,) = swarm.managers
    engine.config_file.write_text(SETTINGS)
    engine.docker(
        "network", "create", "--driver", "overlay", "--attachable", "--subnet", "10.0.5.0/24", "app"
    )
    service = ("--detach", "--no-resolve-image", "--name", "db", "--replicas", "2", "--network", "app")
    engine.docker("service", "create", *service, "--mount", "type=volume,target=/data", "lab", *FOREVER)
    published = ("--publish", "mode=host,target=80,published=8080")
    engine.docker(
        "service", "create", *service[:2], "--name", "web", "--network", "app", *published, "lab", *WEB
    )
    engine.docker("run", "--detach", "--name", "plain", "--network", "app", "lab", *FOREVER)
    engine.docker("run", "--detach", "--name", "once", "--rm", "lab", *FOREVER)
    wait_until(lambda: len(running(engine)) == 5, what="all containers run")
    return engine


def running(engine: Engine) -> Mapping[str, int]:
    """Name -> process."""
    names = (one["Names"][0].lstrip("/") for one in get(engine.socket, "/containers/json"))
    return {name: engine.inspect_pid_and_addresses(name)[0] for name in names}


def step(engine: Engine, name: str, *, killed_every: int = 0, **asked: object) -> Any:
    """Its answer. `killed_every`: of its writes; see testkit.crash_injection."""
    if name == "engine-out":
        asked = {"Engine": f"unix://{engine.socket}", "ClusterID": CLUSTER, "Networks": {"app": "shoal-app"}}
    place = engine.folder / "shoal"
    settings = {
        "data-root": f"{place}/data",
        "exec-root": f"{place}/run",
        "engine": f"unix://{engine.socket}",
    }
    if killed_every:
        command = (
            sys.executable,
            "-m",
            "testkit.crash_injection",
            STEPS[name],
            json.dumps(settings),
            str(killed_every),
        )
    else:
        flags = (f"--{key}={value}" for key, value in settings.items())
        command = (sys.executable, "-m", "node_agent.main", *flags, "adopt", "host", name)
    done = subprocess.run(
        engine.host.command(*command), input=json.dumps(asked), capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise RuntimeError(done.stderr)
    return json.loads(done.stdout)


def calling(host: Host, address: str) -> socket.socket:
    """A connection to the published port that is asked for, and perhaps not there yet."""
    with host.inside():
        call = socket.socket()
    call.setblocking(False)
    call.connect_ex((address, 8080))
    return call


def answered(call: socket.socket, within: float = WAIT_TIMEOUT) -> bool:
    """Raises OSError if it was refused."""
    if not select.select([], [call], [], within)[1]:
        return False
    if error := call.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(error, "refused")
    return True


def test_callers_wait_while_tasks_stand_still_and_both_go_on_by_themselves(
    engine: Engine, caller: Host
) -> None:
    pid, address = (
        next(pid for name, pid in running(engine).items() if name.startswith("web.")),
        engine.host.address,
    )
    (switch,) = freezer.find_control_files([pid])
    asked = {"Engine": f"unix://{engine.socket}", "Ports": [8080], "Freeze": True}
    with calling(caller, address) as before:
        assert answered(before)
        assert step(engine, "hold", **asked, Seconds=60) == {"Open": 1, "Frozen": 3}
        assert freezer.find_control_files([pid]) == []
        with (
            calling(caller, address) as outside,
            calling(engine.host, address) as inside,
            calling(engine.host, "127.0.0.1") as local,
        ):
            waiting = (outside, inside, local)
            assert not any(answered(call, within=0.1) for call in waiting)
            step(engine, "release")
            assert all(answered(call) for call in waiting)  # each had asked once, and asks again
    assert freezer.find_control_files([pid]) == [switch]
    assert step(engine, "hold", **asked, Seconds=1)["Open"] == 0
    with calling(caller, address) as call:  # it is not released
        assert answered(call)
    wait_until(lambda: freezer.find_control_files([pid]) == [switch], what="the tasks go on")


@pytest.mark.soak
@pytest.mark.parametrize("every", [20, 1])
def test_an_engine_leaves_its_swarm_and_returns_though_it_is_killed_at_its_writes(
    engine: Engine, every: int
) -> None:
    before, services = running(engine), get(engine.socket, "/services")
    for number, task in enumerate(name for name in before if name.startswith("db.")):
        engine.docker("exec", task, "sh", "-c", f"echo {every} {number} > /data/number")

    out = step(engine, "engine-out", killed_every=every)
    assert len(out["died_before"]) > 20 / every, out
    assert running(engine) == before  # the very same processes
    info = get(engine.socket, "/info")
    assert (info["Swarm"]["LocalNodeState"], info["LiveRestoreEnabled"]) == ("inactive", True)
    tasks = get(engine.socket, f'/containers/json?filters={{"label":["shoal.cluster={CLUSTER}"]}}')
    assert {task["Names"][0].lstrip("/") for task in tasks} == {
        name for name in before if name not in ("plain", "once")
    }
    assert step(engine, "engine-out")["Already"]

    engine.docker("network", "create", "--subnet", "10.0.5.0/24", "shoal-app")
    back = step(engine, "engine-back", killed_every=every)
    assert len(back["died_before"]) > 20 / every, back
    assert engine.config_file.read_text() == SETTINGS
    assert [one["ID"] for one in get(engine.socket, "/services")] == [one["ID"] for one in services]
    wait_until(lambda: len(running(engine)) == 5, what="the old swarm has made its tasks anew")
    assert {"plain", "once"} < running(engine).keys()
    assert engine.inspect_pid_and_addresses("plain")[1].keys() == {"app"}
    volumes = {path.read_text() for path in (engine.folder / "data" / "volumes").glob("*/_data/number")}
    assert {f"{every} 0\n", f"{every} 1\n"} <= volumes  # they are not deleted, now or later
    assert step(engine, "engine-back")["Already"]


def test_what_cannot_be_changed_is_refused_while_the_engine_runs(engine: Engine) -> None:
    before = running(engine)
    engine.config_file.write_text("// ours\n{}")
    with pytest.raises(RuntimeError, match="not valid UTF-8 JSON"):
        step(engine, "engine-out")
    engine.config_file.write_text(SETTINGS)
    assert running(engine) == before


def test_settings_with_which_dockerd_does_not_start_cost_no_container(engine: Engine) -> None:
    """A user changed them since it was started.

    Older ones cannot be asked before; then it is down until they are mended.
    """
    before = running(engine)
    engine.config_file.write_text('{"colour": "green"}')
    with pytest.raises(RuntimeError, match="colour"):
        step(engine, "engine-out")
    engine.config_file.write_text(SETTINGS)
    step(engine, "engine-out")
    assert running(engine) == before


def test_what_was_set_aside_is_forgotten_for_good(engine: Engine) -> None:
    step(engine, "engine-out")
    aside = engine.folder / "data" / "swarm-before-shoal"
    assert aside.stat().st_mode & 0o777 == 0o700
    assert step(engine, "engine-forget")["Bytes"] > 0
    assert not aside.exists()
    assert step(engine, "engine-forget")["Bytes"] == 0
    with pytest.raises(RuntimeError, match="is not part of a swarm"):
        step(engine, "engine-out")
