"""Errors about long input are short."""

from shoal_common.api.truncate import MAX_MESSAGE_LENGTH, truncate_message


def test_an_ordinary_message_stays_as_it_is() -> None:
    for text in (
        "service web not found",
        "the keys are " + ", ".join(["data-root"] * 60),
        "sha256:" + "a" * 64,
    ):
        assert truncate_message(text) == text


def test_of_a_name_of_a_megabyte_the_start_and_the_cure_after_it_remain() -> None:
    said = truncate_message(f"name {'x' * 1_000_000} is too long: use 63 characters")
    assert said.startswith("name xxx")
    assert "...(1000000 characters)..." in said
    assert said.endswith("xxx is too long: use 63 characters")
    assert len(said) < 400


def test_long_text_of_short_words_is_bounded_too() -> None:
    said = truncate_message("many words " * 100_000 + "the end")
    assert len(said) <= MAX_MESSAGE_LENGTH
    assert said.endswith("the end")
