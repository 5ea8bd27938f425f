"""Every shell block in docs/guides is run by a test, or is listed with the reason why it isn't."""

import re
from pathlib import Path

from integration.guides.not_run import NOT_RUN
from testkit.guides import PAGES, find_block, find_cited_blocks, parse_blocks, substitute

REPOSITORY = Path(__file__).parents[2]
TESTS = (
    "integration/guides/test_sequence.py",
    "integration/apps/test_service_restore.py",
    "integration/surroundings/replacement.py",
    "integration/apps/test_gitops_guide.py",
    "integration/apps/test_migration_guide.py",
    "integration/access/test_staging_guide.py",
    "integration/ingress/test_site_move.py",
    "integration/guides/test_lan_guide.py",
)


def test_each_shell_block_is_either_run_or_listed():
    blocks = [block for page in PAGES.glob("*.md") for block in parse_blocks(page.name, page.read_text())]
    run = {block for test in TESTS for block in find_cited_blocks(REPOSITORY / test)}
    listed = {find_block(page, excerpt) for page, excerpts, _ in NOT_RUN for excerpt in excerpts}
    missing = {block for block in blocks if block.is_shell} - run - listed
    assert not missing, f"run these in {TESTS[0]}, or list them in not_run.py: {sorted(missing)}"
    assert not run & listed


def test_reasons_name_existing_tests():
    paths = {path for *_, reason in NOT_RUN for path in re.findall(r"[\w/]+\.py", reason)}
    assert [path for path in paths if not (REPOSITORY / "integration" / path).exists()] == []


def test_indented_unlabeled_and_console_blocks_count_as_shell():
    text = "1. Run:\n    ```bash\n    a\n    ```\n```\nb\n```\n```console\n$ c \\\n d\nout\n```\n```yaml\ne\n```\n"
    assert [block.code for block in parse_blocks("", text) if block.is_shell] == ["a\n", "b\n", "c \\\n d\n"]


def test_placeholders_are_whole_words():
    assert substitute("db db-password mariadb db.1", {"db": "x"}) == "x db-password mariadb x.1"
