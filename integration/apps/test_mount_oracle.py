"""Containers see the same files as under Docker Compose, from a client that shares no files with two nodes.

Each seed generates mounts. Two checkouts take turns deploying, while both they and the containers edit files.
The two sides edit different files, because Compose has no conflicts to compare with.
"""

import os
import random
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from integration.apps.rig import COMPOSE
from testkit.commands import run
from testkit.remote_checkout import Checkout, RemoteCluster, start_remote_cluster
from testkit.sampling import draw_seeds

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]
DIRECTORIES = ("./a", "./a/b", "./a/b/c", "./a-b", "./照片", "./音乐", "./with space", "../out", "../out/in")
FILES = ("./a/ours", "./a/b/ours", "./a-b/ours", "./a/b/theirs", "./照片/ours", "../out/theirs", "./blank")
SOURCES = (
    *DIRECTORIES,
    *FILES,
    ".",
    "./link",
    "./link/c",
    "./outlink",
    "./empty",
    "./a/missing",
    "../missing",
)
DESCRIBE = "find /m -exec stat -c '%N %F %a %u:%g' {} + | sort; find /m -type f -exec md5sum {} + | sort"


@pytest.fixture(scope="module")
def remote(archive: Path) -> Iterator[RemoteCluster]:
    with start_remote_cluster("mounts", archive) as started:
        yield started


@pytest.fixture(scope="module")
def compose(remote: RemoteCluster, archive: Path) -> Sequence[str]:
    engine = f"unix://{remote.client.engine(remote.cluster.folder / 'reference').socket}"
    run(("docker", "-H", engine, "import", "--change", "ENV PATH=/bin", str(archive), "shoal-lab"))
    return str(COMPOSE), "--host", engine


def generate_mounts(rng: random.Random) -> dict[str, list[str]]:
    share_read_only = rng.choice((0.3, 0.6, 0.8))
    return {
        service: [
            f"{source}:/m/{number}{':ro' * (rng.random() < share_read_only)}"
            for number, source in enumerate(rng.choices(SOURCES, k=4))
        ]
        for service in ("one", "two", "three")
    }


def create_files(checkout: Checkout) -> None:
    names = ("ours", "theirs", "old", "consumed")
    checkout.write(
        {f"{path}/{name}": f"{path} {name}" for path in DIRECTORIES for name in names} | {"blank": ""}
    )
    for link, target in {"link": "a/b", "outlink": "../out/in", "a/relative": "b/ours"}.items():
        (checkout.directory / link).symlink_to(target)
    (checkout.directory / "empty").mkdir(0o750)
    (checkout.directory / "a-b/ours").chmod(0o600)
    for path in ("empty", "a-b/ours", "a/b/c"):
        os.chown(checkout.directory / path, 2000, 2001)


def edit_locally(checkout: Checkout, rng: random.Random, turn: int) -> None:
    for path in rng.sample(DIRECTORIES, 4):
        checkout.write({f"{path}/ours": f"{path} {turn}", f"{path}/new {turn}/é": path})
    (checkout.directory / rng.choice(DIRECTORIES) / "ours").chmod(0o755)
    for path in rng.sample(DIRECTORIES, 3):
        (checkout.directory / path / "old").unlink(missing_ok=True)


def edit_in_containers(checkout: Checkout, mounts: Mapping[str, Sequence[str]], turn: int) -> None:
    for service, volumes in mounts.items():
        script = ["true"]
        for source, target, *read_only in (volume.split(":") for volume in volumes):
            if read_only:
                script.append(f"if touch {target} 2>/dev/null; then exit 1; fi")
            elif source not in FILES:
                script.append(f"cd {target}; echo {turn} | tee -a theirs >{service}-{turn}; rm -f consumed")
            elif not source.endswith("ours"):
                script.append(f"echo {service} {turn} >>{target}")
        checkout.shell(service, "; ".join(script))


@pytest.mark.parametrize("seed", draw_seeds(10))
def test_containers_see_the_same_files(remote: RemoteCluster, compose: Sequence[str], seed: int) -> None:
    mounts, name = generate_mounts(random.Random(seed)), f"files{seed}"
    print(f"Repeat with: make test-apps SEED={seed} CELLS={seed}\n{mounts}")
    reference = Checkout(remote.home / f"reference{seed}" / name, compose)
    checkouts = [remote.checkout(f"ann{seed}/{name}"), remote.checkout(f"bob{seed}/src/{name}")]
    for checkout in (reference, *checkouts):
        create_files(checkout)
        checkout.define(**mounts)
    reference("up", "-d")
    checkouts[0]("up", "-d")
    containers = checkouts[0]("ps", "-q")
    for turn in range(1, 4):
        shoal = checkouts[turn % 2]
        if turn == 3:
            shoal("down")
        print(output := shoal("up", "-d"))
        assert "conflict" not in output
        assert turn > 1 or shoal("ps", "-q") == containers, "another checkout restarts nothing"
        for checkout in (reference, shoal):
            edit_in_containers(checkout, mounts, turn)
        for service in mounts:
            assert shoal.shell(service, DESCRIBE) == reference.shell(service, DESCRIBE), (turn, service)
        for checkout in (reference, *checkouts):
            edit_locally(checkout, random.Random(f"{seed} {turn}"), turn)
    reference("down")
    checkouts[0]("down", "--volumes", "--yes")
