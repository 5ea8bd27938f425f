"""An image's documents, and which of them is this machine's."""

from worker.engines.containerd.manifests import compute_chain_id, parse_image_content, select_manifest
from worker.engines.containerd.messages import Platform
from worker.engines.containerd.orphans import find_rootfs_mounts


def platform(architecture: str, variant: str = "", *, os: str = "linux") -> dict[str, str]:
    return {"os": os, "architecture": architecture, "variant": variant}


def test_an_index_names_a_manifest_for_each_platform() -> None:
    index = {
        "manifests": [
            {"digest": "attestation", "platform": platform("unknown", os="unknown")},
            {"digest": "v6", "platform": platform("arm", "v6")},
            {"digest": "v7", "platform": platform("arm", "v7")},
            {"digest": "amd64", "platform": platform("amd64")},
        ]
    }
    assert select_manifest(index, Platform(os="linux", architecture="amd64")) == "amd64"
    assert select_manifest(index, Platform(os="linux", architecture="arm", variant="v7")) == "v7"
    assert select_manifest(index, Platform(os="linux", architecture="riscv64")) == ""
    assert select_manifest({"manifests": [{"digest": "only"}]}) == "only"


def test_the_name_of_a_snapshot_is_made_of_its_layers() -> None:
    one, two = "sha256:" + "1" * 64, "sha256:" + "2" * 64
    assert compute_chain_id([]) == ""
    assert compute_chain_id([one]) == one
    assert (
        compute_chain_id([one, two])
        == "sha256:9932074217c35353d2e03a3f5a86549f7c67bfeb0ba53e23d69f4d4c8f7958f5"
    )


def test_an_image_that_says_little_is_read_too() -> None:
    content = parse_image_content(
        ["sha256:x", "sha256:c"], {"config": {"digest": "sha256:c"}, "layers": None}, {"config": None}
    )
    assert (content.config, content.layers, content.chain_id, content.size) == ({}, (), "", 0)


def test_mounts_of_a_container_are_found_wherever_containerd_lives() -> None:
    lines = [
        "30 1 0:26 / / rw - overlay overlay rw",
        "31 30 0:27 / /run/containerd/io.containerd.runtime.v2.task/shoal/abc/rootfs rw - overlay overlay rw",
        "32 30 0:28 / /run/containerd/io.containerd.runtime.v2.task/moby/abc/rootfs rw - overlay overlay rw",
    ]
    assert find_rootfs_mounts("\n".join(lines), "shoal", "abc") == [
        "/run/containerd/io.containerd.runtime.v2.task/shoal/abc/rootfs"
    ]
