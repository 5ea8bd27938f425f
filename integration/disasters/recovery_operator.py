"""An operator in the middle of the night: types `shoald recover` on some host, reads it from the top, and
does what applies first.

He pastes the printed commands as they are. He knows which hosts are left and where they are, and takes one
that does not answer for gone.
"""

import re
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from integration.disasters.disaster_rig import NO_ANSWER, Night, token
from testkit.cluster_rig import Daemon
from testkit.commands import CommandFailed

ROUNDS = 40
"""Times that he types `recover` before he gives up, and the test with him."""


FOLLOWS = re.compile(
    "Run this command on every other node|The other nodes trust a different CA|Then start the remaining managers"
)
"""Steps that belong to the one before. Alone they mean nothing."""
OPEN = re.compile(r"\b(TOKEN|MANAGER|ADDRESS|FILE|KEYFILE)\b")
"""Words in a command for which he has nothing to put."""


class Step(NamedTuple):
    text: str
    commands: Sequence[str]


def steps_in(said: str) -> list[Step]:
    """Return the numbered steps of `shoald recover`."""
    found: list[tuple[str, list[str]]] = []
    for line in said.splitlines():
        if step := re.match(r"\d+\. (.*?)[.:]?$", line):
            found.append((step[1], []))
        elif found and line.startswith("    "):
            found[-1][1].append(line.strip())
    return [Step(*one) for one in found]


class GivesUp(AssertionError):
    """What `recover` printed did not lead to a swarm that works."""


class Operator:
    def __init__(self, night: Night) -> None:
        self._night = night
        self.named: set[str] = set()
        """What he was told that the swarm lacks."""
        self._next: Daemon | None = None
        """Where he was sent."""
        self._without_log: set[str] = set()
        """Hosts whose log is lost, as `recover` said there."""
        self._known: set[str] = set()
        """The managers' addresses by what `recover` said last."""
        self._sent: set[tuple[str, str]] = set()
        """By what he read, and on which host: he does not go there twice."""
        self._visits: Counter[str] = Counter()
        """How often he typed `recover` on each host.

        Of several that are named, he goes to the one where he was least.
        """

    def recover(self) -> None:
        """Go on until there is a swarm that works, and he knows what it lacks."""
        night = self._night
        for number in range(ROUNDS):
            if night.cut and number >= 3 and night.rng.random() < 0.5:
                night.tell("the network is well again")
                night.mend_network()
            if not night.cut and self._works_within(night.rng.choice((5, 20))):
                break
            host, self._next = self._next or night.rng.choice(night.present()), None
            self._do_first(host, self._read(host))
        else:
            raise GivesUp(f"after {ROUNDS} times: {night.why_not()}")
        for host in night.present():
            self._read(host)

    def _works_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while self._night.why_not():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.5)
        return True

    def _read(self, host: Daemon) -> list[Step]:
        self._visits[host.name] += 1
        said = host.offline("recover")
        self._night.tell(f"recover on {host.name}:\n{said}")
        self._known = set(re.findall(r"\b([\d.]+):2377", said.partition("\n\n")[0]))
        if "The local Raft log is unreadable" in said or "This host has no Raft log" in said:
            self._without_log.add(host.name)
        elif re.search(r"^  Raft log on .*: last index ", said, re.MULTILINE):
            self._without_log.discard(host.name)
        for lacking in re.findall(
            r"missing from the cluster: (?:[^\n]*?; )?configs? ([^\n]*?)\.(?: |$)", said, re.MULTILINE
        ):
            self.named |= set(lacking.replace(" and ", ", ").split(", "))
        return steps_in(said)

    def _do_first(self, host: Daemon, steps: Sequence[Step]) -> None:
        """Do the first step that applies, and those that belong to it."""
        done = False
        for step in steps:
            if done is bool(FOLLOWS.match(step.text)) and self._do(host, step):
                self._night.tell(f"did on {host.name}: {step.text}")
                done = True
                if self._next is not None:  # he is sent to another host
                    return

    # -- reading ---------------------------------------------------------------------------------------------
    def _hosts(self, names: str) -> list[Daemon | None]:
        """Return those that a sentence names; None for one that does not exist any more."""
        known = {
            key: host
            for host in self._night.present()
            for key in (host.name, host.address, f"{host.address}:2377")
        }
        return [known.get(name) for name in re.split(r", | and ", names)]

    def _do(self, host: Daemon, step: Step) -> bool:
        """Return True if the step applied, and something was done."""
        night, text = self._night, step.text
        if named := re.match(r"If \d+ managers can be brought online.* Start the daemon on (.*)", text):
            there = [
                host if name == "this host" else self._hosts(name)[0]
                for name in re.split(r", | and ", named[1])
            ]
            return self._start(
                [one for one in there if one is None or one.name not in self._without_log]
            )  # others cannot run again
        if text.startswith("If the other managers are running at new addresses"):
            others = [
                other
                for other in night.present()
                if other is not host and other.is_up and other.name.startswith("m")
            ]
            moved = [
                other.address
                for other in others
                if other.address not in self._known and other.name not in self._without_log
            ]
            return bool(moved) and self._type(
                host, [line.replace("ADDRESS...", " ".join(moved)) for line in step.commands]
            )
        if gone := re.match(r"If (.*?) (?:is|are) permanently down", text):
            others_left = [other for other in self._hosts(gone[1]) if other is not None]
            if any(
                other.name not in self._without_log and not night.cut & {host.name, other.name}
                for other in others_left
            ):
                return False
            there = re.search(r"force a new cluster on (\S+), which has the most complete log", text)
            best = self._hosts(there[1])[0] if there else host
            return best is not None and self._type(best, step.commands)
        if text.startswith("Then start the remaining managers"):
            return self._start(night.present())
        if there := re.search(r"[Rr]un this command on (?!every other node)(.*)", text):
            names = there[1]
            managers = [
                other for other in night.present() if other is not host and other.name.startswith("m")
            ]
            anywhere = "former manager" in text
            named_hosts: Sequence[Daemon | None] = managers if anywhere else self._hosts(names)
            self._next = min(filter(None, named_hosts), key=lambda one: self._visits[one.name], default=None)
            was_there, self._sent = (host.name, text) in self._sent, self._sent | {(host.name, text)}
            return self._next is not None and not was_there
        if there := re.match(r"Check the cluster status on (\S+)\. ", text):
            self._next = self._hosts(there[1])[0]
            return self._next is not None
        if there := re.match(r"Check for remaining cluster problems on (?:this host|(\S+))", text):
            return self._read_status(self._hosts(there[1])[0] if there[1] else host)
        if there := re.match(r"To resolve the split-brain, .*? on (?:this host|(\S+)) and every other", text):
            at = self._hosts(there[1])[0] if there[1] else host
            led = [
                other
                for other in night.present()
                if at is not None and (other is at or self._leader_of(other) == at.name)
            ]
            return self._type_on(led, step)
        if text.startswith("If the managers have new addresses after recovery"):
            return not {leader.address for leader in night.leading()} & self._known and self._type(
                host, step.commands
            )
        if text.startswith(("Run this command on every other node", "The other nodes trust a different CA")):
            return self._type_on([other for other in night.present() if other is not host], step, here=host)
        return self._type(host, step.commands, text)

    def _read_status(self, host: Daemon | None) -> bool:
        """Go on where `shoal status` says that `shoald recover` helps. Return False if it does not."""
        if host is None or not host.is_up:
            return False
        try:
            said = host.shoal("status")
        except CommandFailed as problems:
            said = problems.output
        named = re.search(r"^Waiting for (.*) to reconnect$|^(.*?) (?:is|are) down$", said, re.MULTILINE)
        if named is None or "shoald recover" not in said:
            return False
        self._night.tell(f"status on {host.name}:\n{said}")
        self._next = min(
            filter(None, self._hosts(named[1] or named[2])),
            key=lambda one: self._visits[one.name],
            default=None,
        )
        return self._next is not None

    def _leader_of(self, host: Daemon) -> str:
        nodes = []
        if host.is_up:
            with suppress(*NO_ANSWER):
                nodes = host.get("/nodes")
        return next(
            (
                str(node["Description"]["Hostname"])
                for node in nodes
                if node.get("ManagerStatus", {}).get("Leader")
            ),
            "",
        )

    def _start(self, hosts: Sequence[Daemon | None]) -> bool:
        waiting = [host for host in hosts if host is not None and not host.is_up]
        for host in waiting:
            host.start()
        return bool(waiting)

    # -- typing ----------------------------------------------------------------------------------------------
    def _type_on(self, hosts: Sequence[Daemon], step: Step, *, here: Daemon | None = None) -> bool:
        """Paste the step's commands on each of these."""
        return sum(self._type(host, step.commands, step.text, here=here) for host in hosts) > 0

    def _type(
        self, host: Daemon, commands: Sequence[str], text: str = "", *, here: Daemon | None = None
    ) -> bool:
        """Paste the commands.

        Return True if one of them did something. He stops at the first that is refused.
        """
        leading = [leader.address for leader in self._night.leading() if leader is not host]
        if len(leading) == 1:  # he has seen where the swarm is
            commands, text = (
                [line.replace("MANAGER", leading[0]) for line in commands],
                text.replace("MANAGER", leading[0]),
            )
        did, was_up, complete = (
            False,
            host.is_up,
            [self._with_token(command, text, here) for command in commands],
        )
        for command in complete if not any(map(OPEN.search, complete)) else ():
            has_stopped = was_up and not host.is_up  # then there is more to see
            if command.endswith(" recover") and (
                has_stopped or (host.name, text) not in self._sent
            ):  # "check again"
                self._next, self._sent = host, self._sent | {(host.name, text)}
            try:
                did |= self._paste(host, command)
            except CommandFailed as refused:
                self._night.tell(f"refused on {host.name}: {command}: {refused.output}")
                return did
        return did

    def _with_token(self, command: str, text: str, here: Daemon | None) -> str:
        """Look the token up where the text says."""
        found = re.search(
            r"TOKEN is the output of `shoal swarm join-token -q (\w+)` on (this host|\S+)", text
        )
        if "TOKEN" not in command or not found:
            return command
        where = here if found[2] == "this host" else self._hosts(found[2].rstrip(".,"))[0]
        with suppress(CommandFailed):
            return command.replace("TOKEN", token(where, found[1])) if where is not None else command
        return command

    def _paste(self, host: Daemon, command: str) -> bool:
        match shlex.split(command):
            case ["systemctl", "start", "shoald"]:
                return self._start([host])
            case ["systemctl", "stop", "shoald"]:
                if host.is_up:
                    host.stop()
                return False
            case (
                ["shoal", "doctor" | "status"]
                | ["shoald", "recover"]
                | ["shoald", "--data-root", _, "recover"]
            ):
                return False
            case ["mv", before, after]:
                Path(before).rename(after)
            case ["shoald", "--data-root", _, *words] | ["shoald", *words]:
                host.offline(*words)
            case ["shoal", *words]:
                host.shoal(*words)
            case _:
                raise GivesUp(f"he does not understand: {command}")
        return True
