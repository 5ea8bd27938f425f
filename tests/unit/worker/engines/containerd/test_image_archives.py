"""An archive says what its images are called to engines of each kind."""

import json

from worker.engines.containerd.image_store import ArchivedImage, build_archive_metadata
from worker.engines.containerd.manifests import ImageContent
from worker.engines.containerd.messages import Descriptor

ID = "sha256:" + "ab" * 32


def test_names_are_there_for_docker_and_for_containerd() -> None:
    content = ImageContent(
        id=ID, metadata_digests=(ID, "sha256:cc"), layers=(Descriptor(digest="sha256:dd"),)
    )
    named = build_archive_metadata(
        [ArchivedImage(Descriptor(digest=ID), content, ("docker.io/library/web:1",))]
    )
    (described,) = json.loads(named["manifest.json"])
    assert described == {"Config": "blobs/sha256/cc", "RepoTags": ["web:1"], "Layers": ["blobs/sha256/dd"]}
    (entry,) = json.loads(named["index.json"])["manifests"]
    assert entry["annotations"]["io.containerd.image.name"] == "docker.io/library/web:1"
    (nameless,) = json.loads(
        build_archive_metadata([ArchivedImage(Descriptor(digest=ID), content)])["index.json"]
    )["manifests"]
    assert "annotations" not in nameless
