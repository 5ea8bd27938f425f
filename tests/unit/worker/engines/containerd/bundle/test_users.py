"""Users and groups are looked up in the image as Docker does it."""

import pytest

from worker.engines.containerd.bundle.users import UnknownUser, User, resolve_user

PASSWD = "root:x:0:0:root:/:/bin/sh\napp:x:1000:100:app:/:/bin/sh\n42:x:7:7::/:/bin/sh\nbroken\n"
GROUP = "root:x:0:\nusers:x:100:\nops:x:50:bin,app\nwheel:x:51:app\n"


@pytest.mark.parametrize(
    ("asked", "more", "expected"),
    [
        ("", (), User(groups=(0,))),
        ("app", (), User(uid=1000, gid=100, groups=(100, 50, 51))),
        ("1000", (), User(uid=1000, gid=100, groups=(100, 50, 51))),
        ("app:ops", (), User(uid=1000, gid=50, groups=(50,))),
        ("app:9", ("wheel", "8"), User(uid=1000, gid=9, groups=(9, 51, 8))),
        ("42", (), User(uid=42, gid=0, groups=(0,))),
        (":ops", (), User(uid=0, gid=50, groups=(50,))),
    ],
)
def test_names_and_numbers(asked: str, more: tuple[str, ...], expected: User) -> None:
    assert resolve_user(asked, more, passwd=PASSWD, group=GROUP) == expected


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ("nobody", "unable to find user nobody"),
        ("app:x", "unable to find group x"),
        ("-1", "must be in range"),
        ("0:4294967296", "in range"),
        ("9" * 5000, "unable to find user 999"),
    ],
)
def test_a_name_that_the_image_does_not_know_is_refused(asked: str, words: str) -> None:
    with pytest.raises(UnknownUser, match=words):
        resolve_user(asked, (), passwd=PASSWD, group=GROUP)
