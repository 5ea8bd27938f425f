"""Each receiver gets the same words in the form that it takes, and no address with a password is shown to
anybody.
"""

import json
from email import message_from_bytes
from email.policy import default
from typing import Any

import pytest
from msgspec.structs import replace

from manager.diagnostics.notify.formats import build_email, build_webhook_request, format_lines, format_title
from shoal_common.api.operations.notifications import (
    NOTIFY_LABEL,
    Alert,
    Notification,
    NotificationEvent,
    ReceiverFormat,
    parse_receiver_address,
    receivers_from_labels,
)
from shoal_common.api.specs import SECOND
from tests.unit.manager.assertions import assert_wording

SINCE = 1_700_000_000 * SECOND
FAILS = Alert(
    type_key="failing",
    kind="service",
    ids=("s1",),
    since=SINCE,
    title="web.1 fails again & again",
    reason="exit code 1",
    remediation="Go back to nginx:1.26",
    command="shoal service rollback web",
)
DOWN = Alert(type_key="node-down", kind="node", ids=("n1",), since=SINCE, title="w1 does not answer")
BEGUN = Notification(id="m1", at=SINCE, firing=(FAILS,))
ENDED = Notification(id="m2", at=SINCE + 60 * SECOND, resolved=(FAILS,))


def sent(url: str, message: Notification) -> tuple[str, Any]:
    post = build_webhook_request(parse_receiver_address(url), message, message.at)
    return post.url, json.loads(post.body)


@pytest.mark.parametrize(
    ("text", "form", "url", "shown"),
    [
        ("https://a.example/x?k=v", ReceiverFormat.JSON, "https://a.example/x?k=v", "a.example"),
        ("http://10.0.0.1:8080/", ReceiverFormat.JSON, "http://10.0.0.1:8080/", "10.0.0.1:8080"),
        (
            "https://hooks.slack.com/services/T/B/x",
            ReceiverFormat.SLACK,
            "https://hooks.slack.com/services/T/B/x",
            "slack at hooks.slack.com",
        ),
        (
            "slack+https://chat.example/hooks/x",
            ReceiverFormat.SLACK,
            "https://chat.example/hooks/x",
            "slack at chat.example",
        ),
        (
            "gotify+http://u:p@g.example:81/?token=T",
            ReceiverFormat.GOTIFY,
            "http://u:p@g.example:81/?token=T",
            "gotify at g.example:81",
        ),
        (
            "smtp://u:p@m.example:587/?to=a+b@c.example,d@e",
            ReceiverFormat.EMAIL,
            "",
            "a+b@c.example, d@e via m.example:587",
        ),
    ],
)
def test_an_address_says_where_and_how(text: str, form: ReceiverFormat, url: str, shown: str) -> None:
    assert parse_receiver_address(text) == (form, url or text, shown)


@pytest.mark.parametrize(
    "label",
    [
        "ftp://user:hunter2@x.example/hunter2",
        "slak+https://x.example/hunter2",
        "https:///hunter2",
        "https://x:hunter2/",
        "deploy=https://x.example/hunter2",
        "smtp://user:hunter2@x.example",
        "smtp://x.example/?to=a@b&from=a@b%0D%0ARCPT",
        "secret:a/b",
    ],
)
def test_what_is_no_address_is_refused_without_its_password(label: str) -> None:
    with pytest.raises(ValueError) as refused:
        receivers_from_labels({NOTIFY_LABEL: f"https://good.example {label}"})
    assert "hunter2" not in str(refused.value)
    assert_wording("notifications", f"invalid receiver {label}", str(refused.value))


def test_a_receiver_has_its_events() -> None:
    plain, some = receivers_from_labels({NOTIFY_LABEL: "https://a.example/?a=b deploys,nodes=secret:ops"})
    assert (plain.events, some.events) == (
        {NotificationEvent.PROBLEMS},
        {NotificationEvent.DEPLOYS, NotificationEvent.NODES},
    )
    assert (plain.secret, some.secret, some.display_name) == (None, "ops", "secret ops")


def test_people_read_what_why_and_what_helps() -> None:
    both = Notification(id="m", at=SINCE, firing=(FAILS, DOWN), resolved=(DOWN,))
    assert format_title(BEGUN) == "web.1 fails again & again"
    assert_wording("notifications", "headline, resolved", format_title(ENDED))
    assert_wording("notifications", "headline, several alerts", format_title(both))
    assert_wording("notifications", "body", list(format_lines(both, SINCE)))
    assert_wording("notifications", "body, delayed", next(format_lines(both, SINCE + 3600 * SECOND)))
    many = Notification(id="m", at=SINCE, firing=(DOWN,) * 25)
    assert_wording("notifications", "body, truncated", list(format_lines(many, SINCE))[-1])


def test_programs_get_the_names_of_the_status() -> None:
    url, body = sent("https://a.example/x", BEGUN)
    assert url == "https://a.example/x"
    assert (body["ID"], body["Time"], body["Title"]) == (
        "m1",
        "2023-11-14T22:13:20Z",
        "web.1 fails again & again",
    )
    (begun,) = body["Begun"]
    assert begun["Problem"] == "failing"
    assert begun["Cure"] == {"Text": "Go back to nginx:1.26", "Command": "shoal service rollback web"}


def test_chats_and_pushes() -> None:
    assert sent("slack+https://a.example/x", ENDED)[1] == {"text": format_title(ENDED).replace("&", "&amp;")}
    discord = sent(
        "https://discord.com/api/webhooks/1/x", Notification(id="m", firing=(FAILS,) * 50, at=SINCE)
    )[1]
    assert len(discord["content"]) <= 2000
    assert discord["content"].endswith("Run `shoal status` for details"), (
        "the rest is counted, and not cut off"
    )
    for host in ("ptb.discord.com", "canary.discord.com", "discordapp.com"):
        assert (
            "content"
            in sent(f"https://{host}/api/webhooks/1/x", Notification(id="m", firing=(FAILS,), at=SINCE))[1]
        )
    assert (
        "text"
        in sent(
            "https://discord.com/api/webhooks/1/x/slack", Notification(id="m", firing=(FAILS,), at=SINCE)
        )[1]
    )
    assert discord["allowed_mentions"] == {"parse": []}, "a name in it calls nobody"
    url, ntfy = sent("ntfy+https://u:p@push.example/sub/ops?auth=x", BEGUN)
    assert (url, ntfy["topic"], ntfy["title"]) == (
        "https://u:p@push.example/sub/?auth=x",
        "ops",
        "web.1 fails again & again",
    )
    assert sent("gotify+https://g.example/?token=T", BEGUN)[0] == "https://g.example/message?token=T"
    assert sent("gotify+https://g.example/message?token=T", BEGUN)[0] == "https://g.example/message?token=T"


def test_alertmanager_knows_an_alert_again_and_keeps_it_until_its_end() -> None:
    url, (begun,) = sent("alertmanager+http://am.example:9093", BEGUN)
    assert url == "http://am.example:9093/api/v2/alerts"
    _, (ended,) = sent("alertmanager+http://am.example:9093", ENDED)
    assert begun["labels"] == ended["labels"]
    assert begun["startsAt"] == ended["startsAt"]
    assert (begun["endsAt"], ended["endsAt"]) == ("2024-11-13T22:13:20Z", "2023-11-14T22:14:20Z")


def test_a_mail_is_one() -> None:
    mail = build_email("smtp://bot%40x.example:p@m.example/?to=a@b.example", BEGUN, SINCE)
    assert (mail.sender, mail.to) == ("bot@x.example", ["a@b.example"])
    read = message_from_bytes(mail.content, policy=default)
    assert read["Subject"] == "Shoal: web.1 fails again & again"
    assert read["Message-ID"] == "<m1@shoal.invalid>"
    body = read.get_body()
    assert body is not None
    assert "shoal service rollback web" in body.get_content()
    assert (
        build_email("smtp://m.example/?to=a@b.example&from=me@c.example", BEGUN, SINCE).sender
        == "me@c.example"
    )


@pytest.mark.parametrize("url", ["slack+https://chat.example/hook", "discord+https://chat.example/hook"])
@pytest.mark.parametrize("field", ["firing", "updates"])
def test_commit_subject_cannot_add_markup_to_a_chat_message(url, field):
    alert = Alert(
        type_key="deploy", title="web was updated", origin="`x` [a](https://a.example) <!channel> *b*"
    )
    _, body = sent(url, Notification(id="m1", at=SINCE, **{field: (alert,)}))
    line = (body.get("text") or body["content"]).splitlines()[1].strip()
    assert (line[0], line[-1], line.count("`")) == ("`", "`", 2)
    assert "[a](https://a.example)" in line
    assert "<" not in body.get("text", "")


@pytest.mark.parametrize("host", ["prod-1.westus.logic.azure.com:443", "a.environment.api.powerplatform.com"])
def test_teams_workflow_gets_a_card_and_the_generic_fields(host):
    _, body = sent(f"https://{host}/workflows/1?sig=S", BEGUN)
    [attachment] = body["attachments"]
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert FAILS.title in [block["inlines"][0]["text"] for block in attachment["content"]["body"]]
    assert sent("https://hook.example/", BEGUN)[1].items() <= body.items()


@pytest.mark.parametrize("method", ["", "/sendMessage"])
def test_telegram_gets_the_chat_and_the_text(method):
    url, body = sent(f"https://api.telegram.org/bot1:T{method}?chat_id=-5", BEGUN)
    assert (url, body["chat_id"]) == ("https://api.telegram.org/bot1:T/sendMessage?chat_id=-5", "-5")
    assert FAILS.title in body["text"]


def test_mail_with_non_ascii_text_has_only_seven_bit_bytes():
    message = replace(BEGUN, firing=(replace(FAILS, title="Größe"),))
    content = build_email("smtp://mail.example/?to=a@example.org", message, SINCE).content
    assert content.isascii()
    assert "Größe" in message_from_bytes(content, policy=default).get_content()
