"""A prompt describes its consequence once, and a refusal names its cause."""

from io import BytesIO, StringIO

import pytest

from shoal.cli.confirmations import ALL_PROMPTS, check_plan, confirm_plan
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.deploy.plan import OTHER_ENV_FILES, REPLACED_VALUES, UNUSED_DATA, Confirmation, Plan

MESSAGE = "service db stops using the data in volume data"


class Terminal(StringIO):
    def isatty(self):
        return True


@pytest.fixture(params=[(MESSAGE,), ()], ids=["also a warning", "no warning"])
def plan(request):
    confirmation = Confirmation(code=UNUSED_DATA, message=MESSAGE)
    return Plan(stack="shop", warnings=request.param, confirmations=(confirmation,))


def confirm(plan, output, config_dir):
    session = Session(
        host=None, tls=None, env={}, config_dir=config_dir, out=output, err=output, stdin=BytesIO(b"y\n")
    )
    check_plan(session, plan)
    return confirm_plan(session, plan, (UNUSED_DATA,))


def test_prompt_does_not_repeat_the_warning(tmp_path, plan):
    output = Terminal()
    assert confirm(plan, output, tmp_path) == [UNUSED_DATA]
    assert output.getvalue().count(MESSAGE) == 1


def test_refusal_names_the_cause_and_the_fix(tmp_path, plan):
    with pytest.raises(CliError, match=f"{MESSAGE}; use --yes"):
        confirm(plan, StringIO(), tmp_path)


class Keyboard(BytesIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("out", "stdin", "env", "asks"),
    [
        (Terminal, Keyboard, {}, True),
        (Terminal, Keyboard, {"CI": "true"}, False),
        (Terminal, BytesIO, {}, False),
        (StringIO, BytesIO, {}, False),
    ],
)
def test_only_a_person_is_asked_about_an_edited_file(tmp_path, out, stdin, env, asks):
    plan, output = Plan(stack="shop", confirmations=(Confirmation(code=REPLACED_VALUES, message=""),)), out()
    session = Session(
        host=None, tls=None, env=env, config_dir=tmp_path, out=output, err=output, stdin=stdin(b"y\n")
    )
    assert confirm_plan(session, plan, ALL_PROMPTS) == [REPLACED_VALUES]
    assert ("[y/N]" in output.getvalue()) == asks


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_person_is_asked_about_other_env_files(tmp_path, is_terminal):
    output, stdin = StringIO(), BytesIO(b"y\n")
    output.isatty = stdin.isatty = lambda: is_terminal
    session = Session(host=None, tls=None, env={}, config_dir=tmp_path, out=output, stdin=stdin)
    plan = Plan(stack="shop", confirmations=(Confirmation(code=OTHER_ENV_FILES, message="removes"),))
    assert confirm_plan(session, plan, ALL_PROMPTS) == [OTHER_ENV_FILES]
    assert ("[y/N]" in output.getvalue()) == is_terminal
