"""Every dependency has a lower bound, and tests that `make test-lowest` runs with that version."""

from testkit.runner.lowest_dependencies import REPOSITORY, TESTS, list_test_paths, read_lowest_versions


def test_each_dependency_has_tests():
    assert TESTS.keys() == read_lowest_versions().keys()
    assert [path for path in list_test_paths() if not (REPOSITORY / path).exists()] == []
