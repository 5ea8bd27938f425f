"""A stored password is only matched by itself, and one that many people have is refused."""

import pytest

from manager.access.accounts.passwords import check_password_strength, hash_password, verify_password
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code

CHEAP = (4, 8, 1)


def test_a_stored_password_matches_only_itself() -> None:
    stored = hash_password("vier gr\u00fcne St\u00fchle", b"salt", CHEAP)
    assert "vier" not in stored
    assert stored != hash_password("vier gr\u00fcne St\u00fchle", b"other", CHEAP)
    # Another keyboard writes the letters with their dots as a character of their own.
    assert verify_password("vier gru\u0308ne Stu\u0308hle", stored)
    assert not verify_password("vier gr\u00fcne Stuhle", stored)


def test_without_a_stored_one_nothing_matches() -> None:
    assert not verify_password("", "", CHEAP)


@pytest.mark.parametrize(
    "password",
    [
        "short",
        "aaaaaaaaaaaaaaaa",
        "qwertyuiop123",
        "1qaz2wsx3edc",
        "1234567890123",
        "password1234",
        "Summer2024!!!",
        "annannannannann",
        "hunter2hunter2",
        "x" * 501,
    ],
)
def test_what_is_easy_to_guess_is_refused(password: str) -> None:
    code = {"short": "password_too_short", "x" * 501: "password_too_long"}.get(password, "weak_password")
    with raises_code(InvalidArgument, code):
        check_password_strength(password, ("ann",))


@pytest.mark.parametrize(
    "password",
    [
        "purple lamp under seven trees",
        "Tr0ub4dor&3xy",
        "4fGq-9ZxT-pLw2-aaRt",
        "\u5496\u5561" * 6 + "tisch lampe",
    ],
)
def test_what_is_hard_to_guess_needs_no_special_characters(password: str) -> None:
    check_password_strength(password, ("ann",))
