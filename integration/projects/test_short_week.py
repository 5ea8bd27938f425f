"""One seed of `integration.week`, with its essential episodes."""

import pytest

from integration.week.player import play_week
from integration.week.site import start_site
from integration.week.steps import SHORT_SEED

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(900)]


def test_commands_of_a_short_week_change_only_what_they_name():
    with start_site() as site:
        play_week(site, SHORT_SEED)
