"""A sync gets the user's registry logins, unless they break a commit that works with the managers' own."""

from types import SimpleNamespace

import pytest

from shoal.cli.commands.stacks.stack_gitops import _preview_with_logins


@pytest.mark.parametrize(
    ("without_login", "with_login", "is_sent"),
    [("", "", True), ("denied", "", True), ("denied", "not pushed yet", True), ("", "denied", False)],
)
def test_login_is_sent_unless_it_causes_the_refusal(monkeypatch, without_login, with_login, is_sent):
    def post(_, body):
        refusal = with_login if "Logins" in body["Repository"] else without_login
        return {"Registries": ["registry.test"], "Refusal": refusal}

    monkeypatch.setattr(
        "shoal.cli.commands.stacks.stack_gitops.load_logins", lambda _, names: dict.fromkeys(names, "token")
    )
    warnings = []
    session = SimpleNamespace(client=SimpleNamespace(post=post), warn=warnings.append)
    body, preview = _preview_with_logins(session, "shop", {})
    assert ("Logins" in body, not warnings) == (is_sent, is_sent)
    assert preview["Refusal"] == (with_login if is_sent else without_login)
