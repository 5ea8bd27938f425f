"""A consequence that needs confirmation is described exactly once."""

from io import StringIO

import pytest

from cli.confirmations import check_plan, confirm_plan
from cli.session import Session
from client.errors import CliError
from deploy.plan import UNUSED_DATA, Confirmation, Plan


@pytest.mark.parametrize("is_also_warning", [True, False])
def test_refusal_does_not_repeat_the_warning(tmp_path, is_also_warning):
    message, output = "service db stops using the data in volume data", StringIO()
    session = Session(host=None, tls=None, env={}, config_dir=tmp_path, out=output, err=output)
    plan = Plan(
        stack="shop",
        warnings=(message,) * is_also_warning,
        confirmations=(Confirmation(code=UNUSED_DATA, message=message),),
    )
    check_plan(session, plan)
    with pytest.raises(CliError, match="--yes") as refusal:
        confirm_plan(session, plan, (UNUSED_DATA,))
    assert (output.getvalue() + refusal.value.message).count(message) == 1
