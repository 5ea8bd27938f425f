"""`system df -v` lists images by name and tag, with either image store of the engine."""

from datetime import UTC, datetime

from shoal.cli.views.system_info import format_disk_usage

DIGEST = "sha256:" + "a" * 64


def test_a_digest_in_an_images_names_is_no_tag() -> None:
    names = {
        "both": ["host:5000/app:1", f"host:5000/app:1@{DIGEST}"],
        "pulled": [f"host:5000/app:2@{DIGEST}"],
        "untagged": [f"host:5000/app@{DIGEST}"],
        "unnamed": [],
    }
    usage = {
        "Images": [{"Id": key, "RepoTags": tags, "Created": 0, "Size": 1} for key, tags in names.items()]
    }
    rows = format_disk_usage(usage, now=datetime(1970, 1, 2, tzinfo=UTC)).split("\n\n")[1].splitlines()[1:]
    assert [row.split()[:3] for row in rows] == [
        ["host:5000/app", "1", "both"],
        ["host:5000/app", "2", "pulled"],
        ["<none>", "<none>", "untagged"],
        ["<none>", "<none>", "unnamed"],
    ]
