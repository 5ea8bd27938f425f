"""docs/design/testing.md has a row for each engine that the integration tests ran on, in the order of versions."""

import pytest

from testkit.engine_report import TABLE_HEADER, format_row, parse_engine_version, upsert_row

RESULTS = """<testsuites><testsuite>
<testcase name="test_a"/><testcase name="test_b"><failure message="no"/></testcase><testcase name="test_b"><error message="no"/></testcase>
<testcase name="test_c"><skipped message="needs a|b"/></testcase><testcase name="test_d"><skipped message="needs a|b"/></testcase>
</testsuite></testsuites>"""


def test_row_names_failures_and_counts_skipped_tests() -> None:
    one = "<testsuite><testcase name='test_a'/></testsuite>"
    assert format_row("Docker 28", one, day="today") == "| Docker 28 | 1 | none | none | today |\n"
    assert format_row("Docker 28", one, RESULTS, day="today") == "| Docker 28 | 2 | `test_b` | 2 | today |\n"


def test_a_row_takes_the_place_of_the_release_that_it_is_about() -> None:
    page = (
        f"# Engines\n\n{TABLE_HEADER}| Docker 20.10.24 | 9 | none | none |\n| Docker 28.5.1 | 8 | `test_b` | none "
        "|\n\n## More\n"
    )
    changed = upsert_row(
        upsert_row(page, "| Docker 28.5.2 | 9 | none | none |\n"), "| Docker 26.1.5 | 7 | none | none |\n"
    )
    rows = (
        "| Docker 20.10.24 | 9 | none | none |\n| Docker 26.1.5 | 7 | none | none |\n| Docker 28.5.2 | 9 "
        "| none | none |\n"
    )
    assert changed == f"# Engines\n\n{TABLE_HEADER}{rows}\n## More\n"


def test_a_release_with_another_setting_has_a_row_of_its_own() -> None:
    plain, store = (
        "| Docker 28.5.2 | 9 | none | none |\n",
        "| Docker 28.5.2 with containerd's image store | 8 | none | none |\n",
    )
    page = upsert_row(upsert_row(f"{TABLE_HEADER}\n", store.replace("| 8 |", "| 7 |")), plain)
    assert upsert_row(page, store) == f"{TABLE_HEADER}{plain}{store}\n"


def test_a_page_with_an_empty_table_gets_its_first_row() -> None:
    assert (
        upsert_row(f"{TABLE_HEADER}\n## More\n", "| Docker 28.5.2 | 9 | none | none |\n")
        == f"{TABLE_HEADER}| Docker 28.5.2 | 9 | none | none |\n\n## More\n"
    )


def test_a_page_without_the_table_is_not_touched() -> None:
    with pytest.raises(ValueError, match="no table"):
        upsert_row("# Engines\n", "| Docker 28.5.2 | 9 | none | none |\n")


def test_containerd_comes_after_docker_and_says_its_version_in_its_own_way() -> None:
    docker, containerd = "| Docker 28.5.2 | 9 | none | none |\n", "| containerd 2.1.9 | 8 | none | none |\n"
    assert (
        upsert_row(upsert_row(f"{TABLE_HEADER}\n", containerd), docker)
        == f"{TABLE_HEADER}{docker}{containerd}\n"
    )
    assert parse_engine_version("containerd github.com/containerd/containerd/v2 2.1.9+unknown ") == "2.1.9"
    assert parse_engine_version("Docker version 28.5.2+dfsg3, build ecc6942") == "28.5.2"
