"""Describes the results of URL checks. A failure is only a note, so it changes no exit code. No I/O."""

from collections.abc import Iterator, Mapping

from manager.diagnostics.problem import Problem, Remediation
from manager.web.certificates.messages import SET_EMAIL_COMMAND
from manager.web.certificates.preflight import STOP_REDIRECT_HINT
from manager.web.url_checks.targets import Target
from manager.web.url_checks.verdict import Cause, UrlState, Verdict
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

_REMEDIES: Mapping[Cause, tuple[str, Suggestion | str]] = {
    Cause.INGRESS_DOWN: ("View details", Suggestion("status")),
    Cause.REDIRECT_LOOP: (
        'Make the proxy connect over HTTPS (at Cloudflare, the mode "Full (strict)"), or trust its addresses',
        Suggestion("swarm update --web-trusted-proxies SUBNETS"),
    ),
    Cause.CHALLENGE_REDIRECTED: (STOP_REDIRECT_HINT, ""),
    Cause.HTTPS_DISABLED: ("Give the hostname a certificate, without --web-plain", SET_EMAIL_COMMAND),
    Cause.HANDSHAKE: (
        "Check that the cluster and any proxy in front of it have a valid certificate for the hostname",
        "",
    ),
    Cause.GATEWAY: (
        "Check that the proxy has the nodes' addresses, and can reach their ports 80 and 443",
        "",
    ),
    Cause.PORT_CLOSED: ("Allow or forward TCP port 443 in all firewalls in front of the nodes", ""),
}
_PREDICATES = {
    UrlState.REACHABLE: "reaches the cluster's proxy from a manager",
    UrlState.WAITING: "is waiting for a certificate",
    UrlState.FAILING: "does not work",
    UrlState.UNVERIFIED: "could not be verified",
}


def describe_verdict(target: Target, verdict: Verdict) -> str:
    return (
        f"{target.url} {'is waiting for DNS' if verdict.cause is Cause.DNS else _PREDICATES[verdict.state]}"
    )


def find_remediation(verdict: Verdict) -> Remediation | None:
    if verdict.cause not in _REMEDIES:
        return None
    text, command = _REMEDIES[verdict.cause]
    return Remediation(code="fix_url", text=text, command=command)


def check_urls(verdicts: Mapping[Target, Verdict]) -> Iterator[Problem]:
    for target, verdict in verdicts.items():
        # An outage of HTTP ingress is a problem of its own.
        if verdict.state is UrlState.FAILING and verdict.cause is not Cause.INGRESS_DOWN:
            yield Problem(
                type_key=f"url-failing {target.url}",
                kind=Kind.SERVICE,
                ids=(target.service_id,),
                title=describe_verdict(target, verdict),
                reason=verdict.reason,
                remediation=find_remediation(verdict),
                is_note=True,
                details={"url": target.url, "cause": str(verdict.cause)},
            )
