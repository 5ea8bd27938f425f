"""The releases of a small web application that responds with its version, as flags and as Compose files."""

import json
import shlex
from typing import Any, NamedTuple

from testkit.registry import REGISTRY

IMAGE = f"{REGISTRY}/app:1"
UNPUSHED_IMAGE = f"{REGISTRY}/app:unpushed"
"""Exists only on the manager."""
ON_MANAGER = "node.role==manager"
NETWORKS = ("first", "second")
MAX_ERROR_RATE = "5%"
TASK_SEPARATOR = " from "
"""Between the version and a random name of the task in a response. A hostname can outlive its task."""
SLOW_SECONDS = 12
"""The duration of a request for /slow, which exceeds the default drain timeout."""
_RESPOND = (
    f'read -r page </tmp/index.html; read -r task </tmp/task; body="$page{TASK_SEPARATOR}$task"; '
    'while [ -z "$last" ] && read -r _ path _; do status=200; '
    "while read -r line && [ ${#line} -gt 1 ]; do case $line in ?onnection:?close*) last=1;; esac; done; "
    f"case $path in /ready) [ -e /tmp/ready ] || status=404;; /slow) sleep {SLOW_SECONDS};; esac; "
    r'printf "HTTP/1.1 $status Done\r\nContent-Length: ${#body}\r\n\r\n$body"; : >/tmp/visited; done'
)
"""Serves one connection. Like most servers, and unlike BusyBox's, it keeps the connection open."""
_SERVE = f"nc -{'l' * 16} -p 80 -e ash /tmp/respond"
"""Each `l` adds one to the listen backlog."""
_HANG = "exec nc -ll -p 80 -e sed d"
_OTHER_ADDRESS = "$(ip route | awk '/^default/ {used = $5} / src / && $3 != used {print $NF}')"
"""The address on the network without the default route, which gets no traffic from the proxies."""


class Release(NamedTuple):
    script: str = f"exec {_SERVE}"
    works: bool = False
    seconds: float = 0
    """How long the outcome stays open on an idle machine, apart from the progress deadline."""
    stalls: bool = False
    """Only the progress deadline ends the rollout. The other releases keep the default of ten minutes."""
    serves_briefly: bool = False
    fails_late: bool = False
    """The failure shows only after the monitor period, so a command may exit with 0 first."""
    cycle: float = 0
    """The seconds from one start to the next, if the release works for a while after each restart."""
    hangs: bool = False
    has_error_limit: bool = False
    has_readiness_check: bool = False
    has_two_networks: bool = False
    image: str = IMAGE
    constraint: str = ""
    migration_exit_code: int | None = None

    def repair(self) -> Release:
        """Return a working release of the same application."""
        return Release(
            works=True,
            has_readiness_check=self.has_readiness_check,
            has_two_networks=self.has_two_networks,
            migration_exit_code=None if self.migration_exit_code is None else 0,
        )


def fail_after(seconds: int, action: str, *, cycle: float = 0) -> Release:
    """A release that doesn't restart counts from its first response, so that a slow start can't hide it."""
    await_visitor = "& until [ -e /tmp/visited ]; do sleep 0.5; done;"
    script = f"{_SERVE} {'&' if cycle else await_visitor} sleep {seconds}; {action}"
    return Release(script, seconds=seconds, serves_briefly=True, fails_late=True, cycle=cycle)


RELEASES = {
    "crashes_after_20s": fail_after(20, "exit 1", cycle=26),
    "keeps_exiting": fail_after(15, "exit 0", cycle=21),
    "stops_listening": fail_after(25, "killall nc ash; exec sleep 9999"),
    "hangs": Release(_HANG, hangs=True, fails_late=True),
    "hangs_with_limit": Release(_HANG, hangs=True, has_error_limit=True),
    "listens_late": Release(f"sleep 40; exec {_SERVE}", works=True, seconds=40),
    "never_listens": Release("exec sleep 9999", stalls=True),
    "never_ready": Release(f"rm /tmp/ready; exec {_SERVE}", stalls=True, has_readiness_check=True),
    "one_address": Release(
        f"exec httpd -f -p {_OTHER_ADDRESS}:80 -h /tmp", stalls=True, has_two_networks=True
    ),
    "unschedulable": Release(constraint="node.labels.missing==true", stalls=True),
    "crashes_later": Release(f"{_SERVE} & sleep 3; exit 1", seconds=20, serves_briefly=True),
    "exits_at_once": Release("exit 1", seconds=10),
    "missing_image": Release(image=f"{REGISTRY}/app:missing", seconds=10),
    "failing_migration": Release(migration_exit_code=1),
    "good": Release(works=True),
}
"""The slowest come first, which shortens a concurrent run."""


class Version(NamedTuple):
    app: str
    number: int
    release: Release
    deadline: int = 0
    """The progress deadline in seconds, or 0 for the default."""

    @property
    def response(self) -> str:
        return f"{self.app}-v{self.number}"

    @property
    def hostname(self) -> str:
        return f"{self.app}.example"

    @property
    def script(self) -> str:
        files = f"printf {self.response} >/tmp/index.html; printf %s '{_RESPOND}' >/tmp/respond"
        return f"{files}; printf $RANDOM.$RANDOM >/tmp/task; touch /tmp/ready; {self.release.script}"

    @property
    def migration(self) -> tuple[str, ...]:
        """Like a real migration, this fails once the next version has changed the schema."""
        if (code := self.release.migration_exit_code) is None:
            return ()
        return ("sh", "-c", f"test ! -e /db/{self.number + 1} && touch /db/{self.number} && exit {code}")

    def build_flags(self, *, is_update: bool = False) -> list[str]:
        """Return the flags of `service create` or `service update`."""
        flags = []
        if self.deadline:
            flags += ["--update-progress-deadline", f"{self.deadline}s"]
        if self.release.has_error_limit:
            flags += ["--update-max-error-rate", MAX_ERROR_RATE]
        if self.release.constraint:
            flags += ["--constraint-add" if is_update else "--constraint", self.release.constraint]
        if self.migration:
            flags += ["--pre-start", shlex.join(self.migration)]
        if is_update:
            return [*flags, "--image", self.release.image, "--args", shlex.join(("sh", "-c", self.script))]
        if self.release.has_readiness_check:
            flags += ["--readiness-http", "80/ready"]
        if self.release.has_two_networks:
            flags += [f"--network={name}" for name in NETWORKS]
        if self.migration:
            flags += ["--constraint", ON_MANAGER, "--mount", f"source={self.app},target=/db"]
        return [*flags, "--name", self.app, "--init", "--web", f"{self.hostname}=80"]

    def render_file(
        self, *, is_project: bool, has_safeguards: bool = True, has_reserve: bool = False, **keys: object
    ) -> str:
        """Return a Compose or stack file. `keys` are set in the web service.

        The safeguards are the default update order and restart policy.
        """
        options: dict[str, Any] = {"web": [f"{self.hostname}=80"]}
        web: dict[str, Any] = {
            "image": self.release.image,
            "command": ["sh", "-c", self.script.replace("$", "$$")],
            "init": True,
            "x-shoal": options,
        }
        file: dict[str, Any] = {"services": {"web": web}}
        if self.release.has_two_networks:
            web["networks"], file["networks"] = NETWORKS, {name: {} for name in NETWORKS}
        if self.release.has_error_limit:
            options["update_max_error_rate"] = MAX_ERROR_RATE
        if has_reserve:
            options["update_reserve"] = True
        if self.deadline:
            options["update_progress_deadline"] = f"{self.deadline}s"
        if self.release.has_readiness_check:
            options["readiness"] = {"http": "80/ready"}
        if self.release.constraint:
            web["deploy"] = {"placement": {"constraints": [self.release.constraint]}}
        if not has_safeguards:
            web["restart"] = "no"
            web.setdefault("deploy", {})["update_config"] = {"order": "stop-first"}
        web |= keys
        if not self.migration:
            return json.dumps(file)
        deploy: dict[str, Any] = {"placement": {"constraints": [ON_MANAGER]}}
        if not is_project:
            deploy |= {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
        job = {"image": IMAGE, "command": self.migration, "volumes": ["db:/db"], "deploy": deploy}
        (web if is_project else options)["depends_on"] = {
            "migrate": {"condition": "service_completed_successfully"}
        }
        return json.dumps({"services": {"web": web, "migrate": job}, "volumes": {"db": {}}})
