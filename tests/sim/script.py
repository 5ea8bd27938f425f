"""Scripts: the plain list of steps that a seed expands to, and the file format in which it is replayed.

Generation follows swarm testing (Groce et al., ISSTA 2012). Each seed enables a random subset of the service
settings, operations and faults, so that the enabled ones meet often. It also picks one or two `THEMES`, which
enable features that need each other.

Most scripts last under a minute. A *slow* script contains an outage: one host stays faulty for longer than its
leases and failover delays, while operations and short faults continue.
"""

import json
from random import Random
from typing import Any, NamedTuple

import msgspec

from shoal_common.api.features import MIN_FEATURE_LEVEL
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.storage.volumes import DRAIN_VOLUMES
from stack_specs.options.service_options import RUN_OPTIONS
from tests.sim import faults, operations, services
from tests.sim.engine import BROKEN_IMAGES, PROXY_IMAGE
from tests.sim.services import FIXED_KEYS, STACK_DEPENDENCIES
from tests.sim.steps import STEP_TYPES
from tests.sim.world import Settings

STEPS = sorted(name for name, kind in STEP_TYPES.items() if kind.weight)
FAULTS = [name for name in STEPS if STEP_TYPES[name].run.__module__ == faults.__name__]
THEMES = {
    "consensus": "write_configs partition partition_one_way kill_daemon reboot_all change_role replace_node",
    "updates": "broken-images order failure-action fail_dependency readiness.http pre-start update-canary roll_back_service pause_update resume_update follow_remedy",
    "stacks": "deploy roll_back_stack broken-images create_team change_leader",
    "jobs": "schedule schedule.overlap run_job jump_clock change_leader",
    "files": "files files-in-place rotate_file grace reboot",
    "sidecars": "companion-of depends-on volume move_volume drain",
    "moves": "volume sticky-paths pre-start move_volume cancel_move drain remove_stale_copy reboot",
    "backups": "volume backup-cmd back_up_volume restore_volume cancel_volume_job move_volume replicate_volume stop_replication set_primary",
    "restores": "volume stateful primary.http backup-cmd back_up_service restore_service undo_service_restore cancel_volume_job change_leader",
    "failover": "failover on-disconnect pre-start change_leader move_volume follow_remedy",
    "stateful": "stateful volume network max-unavailable primary.http on-disconnect drain partition pause_daemon kill_daemon change_leader rebuild_replica",
    "budget": "max-unavailable readiness.http fail_checks rebalance drain set_availability partition change_leader",
    "reboots": "reboot_nodes stateful volume depends-on failover on-disconnect change_leader kill_daemon",
    "autoscaling": "autoscale set_load named-gpu one-per-node",
}
BLIPS, COPIES, PINS, SERVING = "blips", "copies", "pins", "serving"
"""Themes with their own generators, which are never combined with another."""
THEME_DRAWS = (*THEMES, "failover")
"""Failover has the most preconditions, so it is drawn twice as often."""
DISCONNECTING_FAULTS = ("partition", "partition", "partition", "partition_one_way", "reboot", "shut_down")
HOST_FAULTS = [
    name
    for name in FAULTS
    if {"host", "seconds"} <= set(STEP_TYPES[name].parameters) and name not in DISCONNECTING_FAULTS
]
COPY_STEPS = (
    "opt_out",
    "opt_out roll_back_service",
    "move_volume",
    "move_volume move_volume move_volume cancel_move fill_disk",
    "restore_volume restore_volume back_up_volume cancel_volume_job",
    "drain",
    "reboot reboot partition partition change_leader",
)
"""A script of the theme `copies` draws its steps from a few of these groups."""
DRAIN_FAULTS = (
    *("set_load", "set_load", "set_load", "activate_workers", "cancel_move", "update_service", "scale"),
    *("reboot", "shut_down", "partition", "fill_disk", "change_leader"),
)
"""What happens during a drain. `set_load` leaves it undisturbed."""
UNTIL_THE_END = 3600
SERVICE_NAMES = ("db", "web", "queue")


class Step(NamedTuple):
    delay: float
    """Seconds to wait before the step. The next delay starts at once, so steps overlap."""
    name: str
    arguments: dict[str, Any]

    def __str__(self):
        return f"{self.delay:g} {self.name} {json.dumps(self.arguments)}"


class Script(NamedTuple):
    """In a file, the first line holds the settings and each further line one step. `#` starts a comment."""

    settings: Settings
    steps: tuple[Step, ...]

    def __str__(self):
        return "".join(f"{line}\n" for line in (msgspec.json.encode(self.settings).decode(), *self.steps))

    @classmethod
    def parse(cls, text):
        header, *lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
        fields = [line.split(maxsplit=2) for line in lines]
        steps = [Step(float(delay), name, json.loads(arguments)) for delay, name, arguments in fields]
        return cls(msgspec.json.decode(header, type=Settings), tuple(steps))


def generate_script(seed, theme=None):
    if theme == BLIPS or (theme is None and seed % 20 == 19):
        return _generate_blips(seed)
    if theme == PINS or (theme is None and seed % 20 == 18):
        return _generate_pins(seed)
    if theme == COPIES or (theme is None and seed % 20 == 17):
        return _generate_copies(seed)
    if theme == SERVING:
        return _generate_serving(seed)
    return Generator(seed, theme).generate()


def _generate_serving(seed):
    """A service is scaled, updated or drained just after one of its replicas has stopped serving."""
    rng = Random(f"serving {seed}")
    order = rng.choice(("start-first", "stop-first"))
    definition = {"image": "app:1", "replicas": 4, "order": order, "readiness.http": "80/ready"}
    if has_reserves := seed % 2:
        definition |= {"order": "start-first", "port": "ingress", "failure-action": "rollback"}
        definition["update-reserve"] = "true"
    steps = [Step(0.5, "create_service", {"new_service": "web", "definition": definition})]
    if has_reserves:
        steps.append(Step(10, "update_service", {"service": "web", "changes": {"image": "slow:1"}}))
    for turn in range(2, 7):
        image = f"{rng.choice(('app', 'slow', rng.choice(BROKEN_IMAGES)))}:{turn}"
        arguments = {
            "service": "web",
            "host": "host of web",
            "seconds": rng.choice((15, 30)),
            "flag": rng.random() < 0.5,
            "labels": {},
            "changes": rng.choice(({"image": image}, {"replicas": rng.randint(1, 4)})),
        }
        fault = rng.choice(("fail_checks", "kill_container", "pause_daemon", "partition"))
        action = "drain" if turn == 2 + seed % 5 else "update_service"
        for delay, name in ((rng.choice((5, 12)), fault), (rng.choice((3, 8, 12)), action)):
            steps.append(Step(delay, name, {key: arguments[key] for key in STEP_TYPES[name].parameters}))
    return Script(Settings(seed=seed, managers=1, workers=3), (*steps, Step(10, "set_load", {"load": 0})))


def _generate_pins(seed):
    """An application and a database, whose volumes have no label, meet outages, drains and changes."""
    rng = Random(f"pins {seed}")
    managers, workers = rng.choice(((1, 3), (1, 3), (3, 1)))
    extras = ({}, {"order": "start-first"}, {"update-canary": "1"}, {"pre-start": "migrate"})
    scarce = ({}, {}, {"port": "host"}, {"one-per-node": True})
    database = {"database": rng.choice(("one", "per-slot")), "replicas": rng.randint(1, 3)}
    definitions = {
        "web": {"image": "app:1", "files-volume": True, "replicas": 1}
        | rng.choice(extras)
        | rng.choice(scarce),
        "db": {"image": "app:1", "one-per-node": True} | database | rng.choice(extras[:2]),
    }
    steps = [
        Step(0.5, "create_service", {"new_service": name, "definition": definition})
        for name, definition in definitions.items()
    ]
    faults = (
        "partition",
        "partition",
        "reboot",
        "shut_down",
        "kill_daemon",
        "kill_container",
        "change_leader",
    )
    changes = ("update_service", "update_service", "scale", "drain", "set_availability", "move_volume")
    for turn in range(2, 12):
        service, node = rng.choice(sorted(definitions)), f"h{rng.randrange(managers + workers)}"
        name = rng.choice(rng.choice((faults, changes)))
        arguments = {
            "service": service,
            "host": rng.choice((node, f"host of {service}")),
            "node": node,
            "volume": "web-data",
            "seconds": rng.choice((5, 30, 45)),
            "flag": rng.random() < 0.5,
            "labels": {},
            "availability": "active",
            "replicas": rng.randint(0, 3),
            "changes": {"image": f"{rng.choice(('app', 'app', 'slow', rng.choice(BROKEN_IMAGES)))}:{turn}"},
        }
        delay = rng.choice((2, 5, 12, 25)) if turn > 2 else 15
        steps.append(Step(delay, name, {key: arguments[key] for key in STEP_TYPES[name].parameters}))
    settings = Settings(seed=seed, managers=managers, workers=workers, tick=0.3)
    return Script(settings, (*steps, Step(10, "set_load", {"load": 0})))


def _generate_copies(seed):
    """Replicas and services share an unlabeled volume, while they opt in and out, and the volume moves.

    The manager runs no task, so that it accepts commands during every outage.
    """
    if seed % 3 == 2:
        return _generate_drains(seed)
    rng = Random(f"copies {seed}")
    nodes = [f"h{number}" for number in range(1, rng.choice((3, 4)))]
    main = rng.choice(("web", "web", "web", "db"))
    options = {"database": "one", "one-per-node": True} if main == "db" else {"files-volume": True}
    options |= rng.choice(({}, {}, {"order": "start-first"}))
    definitions = {main: {"image": "app:1", "replicas": rng.choice((1, 1, 1, 1, 2, 3))} | options}
    if main == "web" and rng.random() < 0.4:
        image = rng.choice(("app:1", "slow:1"))
        definitions["queue"] = {"image": image, "replicas": rng.choice((1, 1, 2)), "files-volume": main}
    steps = []

    def add(delay, name, **arguments):
        steps.append(Step(delay, name, {key: arguments[key] for key in STEP_TYPES[name].parameters}))

    add(0, "set_availability", node="h0", availability="pause")
    for name, definition in definitions.items():
        add(
            1 if name == main else rng.choice((0, 3)),
            "create_service",
            new_service=name,
            definition=definition,
        )
    groups = ["update_service", "scale", *rng.sample(COPY_STEPS, rng.choice((2, 3, 4)))]
    if any("restore_volume" in group for group in groups):
        add(0, "configure_cluster")
        add(4, "back_up_volume", volume=f"{main}-data")
    if rng.random() < 0.5:
        add(3, "slow_down_transfers", seconds=UNTIL_THE_END)
    counts = {name: definition["replicas"] for name, definition in definitions.items()}
    opted_out, delay, volume = set(), 5, f"{main}-data"
    for version in range(2, rng.randint(12, 18)):
        service, name = rng.choice((main, *definitions)), rng.choice(rng.choice(groups).split())
        changes = {"image": f"{rng.choice((*['app'] * 14, PROXY_IMAGE, 'unstartable'))}:{version}"}
        if name == "opt_out":
            opted_out ^= {service}
            label = rng.choice(("service", "mount")) if service in opted_out else None
            name, changes = "update_service", {"opt-out": label} | rng.choice(({}, changes))
        if name == "scale":
            counts[service] = rng.choice((0, 2, 3, 3, 3) if counts[service] == 1 else (0, 1, 1, 1, 1, 3))
        node = rng.choice((rng.choice(nodes), *[f"target of {volume}"] * 3))
        add(
            delay,
            name,
            service=service,
            changes=changes,
            replicas=counts[service],
            volume=volume,
            node=node,
            host=rng.choice((node, f"host of {service}", f"host of {service}")),
            seconds=rng.choice((5, 30, 60)),
            labels=rng.choice(({}, {}, {DRAIN_VOLUMES: "move"})),
        )
        # A node counts as down only after a while.
        delay = rng.choice((3, 22, 22) if name in DISCONNECTING_FAULTS else (1, 3, 6, 10))
        if name == "drain" and rng.random() < 0.8:
            add(rng.choice((4, 10)), "activate_workers")
    add(10, "activate_workers")
    add(10, "pass_a_day")
    add(0, "change_leader")  # no timer notices a jump of the clock
    add(10, "set_load", load=0)
    return Script(Settings(seed=seed, managers=1, workers=len(nodes), tick=0.5), tuple(steps))


def _generate_drains(seed):
    """Plain drains carry a proxy's or an only replica's volume from node to node, while faults strike."""
    rng = Random(f"drains {seed}")
    nodes = [f"h{number}" for number in range(1, rng.choice((3, 4, 4)))]
    definitions = {
        "web": {"image": f"{rng.choice((PROXY_IMAGE, PROXY_IMAGE, 'app'))}:1", "files-volume": True},
        "db": {"image": "app:1", "database": "one", "one-per-node": True},
        "queue": {"image": "app:1", "files-volume": rng.choice((True, "web"))},
    }
    names, steps = ["web", *rng.sample(("db", "queue"), rng.randint(0, 2))], []

    def add(delay, name, **arguments):
        steps.append(Step(delay, name, {key: arguments[key] for key in STEP_TYPES[name].parameters}))

    add(0, "set_availability", node="h0", availability="pause")
    for name in names:
        options = {"replicas": rng.choice((1, 1, 1, 2))} | rng.choice(({}, {}, {"order": "start-first"}))
        add(1, "create_service", new_service=name, definition=definitions[name] | options)
    if rng.random() < 0.7:
        add(3, "slow_down_transfers", seconds=UNTIL_THE_END)
    for version in range(2, rng.randint(7, 10)):
        service = rng.choice(names)
        volume, labels = (
            f"{service}-data",
            rng.choice((*[{}] * 8, *({DRAIN_VOLUMES: one} for one in ("move", "keep")))),
        )
        add(8, "drain", host=f"host of {service}", labels=labels)
        name = rng.choice(DRAIN_FAULTS)
        add(
            rng.choice((0.2, 1, 2, 4, 7)),
            name,
            service=service,
            changes={"image": f"{definitions[service]['image'].partition(':')[0]}:{version}"},
            replicas=rng.choice((0, 1, 1, 2)),
            volume=volume,
            host=rng.choice((f"host of {service}", f"target of {volume}")),
            seconds=rng.choice((5, 30)),
            load=0,
        )
        add(rng.choice((15, 35)), "activate_workers")
    add(10, "pass_a_day")
    add(0, "change_leader")
    add(10, "set_load", load=0)
    return Script(Settings(seed=seed, managers=1, workers=len(nodes), tick=0.5), tuple(steps))


def _generate_blips(seed):
    """Pauses and link cuts of up to 12 s, one at a time, while a job and services with volumes run."""
    rng = Random(f"blips {seed}")
    managers, workers = rng.choice(((1, 1), (1, 2), (3, 0), (3, 1)))
    definitions = {
        "db": {"image": "app:1", "replicas": 2, "volume": "per-slot", "order": "start-first"},
        "web": {"image": "app:1", "replicas": 1, "order": "start-first", "port": "ingress"},
        "queue": {"image": "app:1", "replicas": 3},
        "batch": {"image": "app:long", "replicas": 3, "mode": "job"},
    }
    steps = [
        Step(0.5, "create_service", {"new_service": name, "definition": definition})
        for name, definition in definitions.items()
    ]
    delay = 5
    for name in rng.choices(("pause_daemon", "kill_daemon", "partition", "partition_one_way"), k=3):
        host = rng.choice(("leader", *(f"host of {service}" for service in definitions)))
        arguments = {"host": host, "seconds": rng.choice((4, 8, 12, 12)), "flag": rng.random() < 0.5}
        steps.append(Step(delay, name, {key: arguments[key] for key in STEP_TYPES[name].parameters}))
        delay = arguments["seconds"] + 8
    settings = Settings(seed=seed, managers=managers, workers=workers, only_blips=True)
    return Script(settings, (*steps, Step(delay, "set_load", {"load": 0})))


class NoCandidate(Exception):
    """The script has created nothing yet that the step could act on."""


class Generator:
    """Draws steps without running them. It assumes that they succeed, to know which names to use."""

    def __init__(self, seed, theme):
        rng = self.rng = Random(f"script {seed}")
        self.seed = seed
        self.themes = [theme] if theme else rng.sample(THEME_DRAWS, rng.choice((1, 1, 2)))
        # The first feature of a theme is always enabled, and the first service has it.
        features = [item for theme in self.themes for item in enumerate(THEMES[theme].split())]
        self.focus = [name for index, name in features if index == 0 or rng.random() < 0.8]
        self.leading = {name for index, name in features if index == 0}
        share = rng.choice((0.05, 0.15, 0.3))
        self.enabled = [
            name
            for name in (*services.KEYS, *STEPS, "broken-images", "mixed-versions")
            if name in self.focus
            or rng.random() < (share / 5 if name in RUN_OPTIONS or "." in name else share)
        ]
        self.is_slow = "failover" in self.themes or ("stateful" in self.themes and rng.random() < 0.4)
        """True if the script lasts minutes, so that leases expire and failovers become due."""
        self.topics = ["service", "stack", "volume"][: rng.choice((2, 2, 3))]
        """The remedies that this user follows. Those for volumes can lose data, so most users wait."""
        self.definitions = {}
        self.versions = 0
        self.subject = None
        """The service that the last step was about."""
        self.victim = None
        """The host that the last step was about."""

    def generate(self):
        rng = self.rng
        settings = self.settings = self._draw_settings()
        has_backups = "backups" in self.themes or "restores" in self.themes
        steps = [Step(0, "configure_cluster", {})] if has_backups or rng.random() < 0.3 else []
        if settings.managers == 1 and rng.random() < (0.8 if self.is_slow else 0.1):
            steps.append(Step(0, "set_availability", {"node": "h0", "availability": "pause"}))
        count = rng.choice((1, 1, 2) if self.is_slow else (1, 2, 2, 3))
        setup = ["deploy"] if "stacks" in self.themes else ["create_service"] * count
        steps += [self._draw_step(name, 0.5) for name in setup]
        if "restores" in self.themes and (first := next(iter(self.definitions), None)):
            steps += [Step(6, name, {"service": first}) for name in ("back_up_service", "restore_service")]
        names = [name for name in STEPS if name in self.enabled or name == "update_service"]
        names += ["restart_daemon"] * 2 if settings.feature_levels else []
        names += [] if set(names) & set(FAULTS) else [rng.choice(FAULTS)]
        weights = [STEP_TYPES[name].weight * (2 if name in self.focus else 1) for name in names]
        pace = rng.choice((3, 5, 8) if self.is_slow else (0.7, 1.5, 3))
        delay = 15 if self.is_slow else 4
        outage_index = rng.choice((0, 0, 1, 3, 5)) if self.is_slow else None
        length = rng.randint(10 if "failover" in self.themes else 6, 20)
        for index, name in enumerate(rng.choices(names, weights, k=length)):
            if index == outage_index:
                steps += self._draw_outage(delay)
                delay = pace
            try:
                steps.append(self._draw_step(name, delay))
            except NoCandidate:
                continue
            delay = round(rng.expovariate(1 / pace), 1)
        pause = self._draw_final_pause()
        if pause > 300:  # other steps come too early to show whether a new leader restarts a failover's delay
            pause //= 2
            steps += [*self._draw_outage(70), Step(pause, "change_leader", {})]
        return Script(settings, (*steps, Step(pause, "set_load", {"load": 0})))

    def _draw_final_pause(self):
        """The faults end with the script, so a final pause lets the last ones take effect."""
        if not self.is_slow:
            return self.rng.choice((1, 8, 15))
        minutes = [int(item["failover"][:-1]) for item in self.definitions.values() if "failover" in item]
        if not minutes:
            return self.rng.choice((20, 60))
        # Waiting many minutes is affordable only without Raft traffic.
        longest = 60 * max(minutes) + 50 if self.settings.managers == 1 else 120
        return self.rng.choices((20, 120, longest), (3, 10, 7))[0]

    def _draw_outage(self, delay):
        """Disconnect a host for a long time, preferably one with data. It may have another fault as well."""
        rng, volumes = self.rng, self._list_volumes()
        host = f"primary of {rng.choice(volumes)}" if volumes and rng.random() < 0.9 else self.draw_host()
        names = [rng.choice(DISCONNECTING_FAULTS)]
        if rng.random() < 0.5:
            names.insert(0, rng.choice(HOST_FAULTS))
        self.subject = next((name for name in self.definitions if f" {name}-" in host), self.subject)
        seconds = rng.choice((45, 100, *[UNTIL_THE_END] * 6))
        return [
            self._draw_step(name, rng.choice((0, 2)) if index else delay, host=host, seconds=seconds)
            for index, name in enumerate(names)
        ]

    def _draw_settings(self):
        rng, is_consensus = self.rng, "consensus" in self.themes
        # Idle Raft traffic is most of the cost of a slow script.
        weights = (0, 2, 1) if is_consensus else (3, 2, 0) if self.is_slow else (8, 11, 1)
        [managers] = rng.choices((1, 3, 5), weights)
        workers = rng.choice({1: (2, 3), 3: (0, 1), 5: (0,)}[managers])
        # An old manager disables the newest features, so more often only workers are old.
        first_old = (
            rng.choice((0, managers, managers)) if "mixed-versions" in self.enabled else managers + workers
        )
        old_hosts = range(first_old, managers + workers)
        return Settings(
            seed=self.seed,
            managers=managers,
            workers=workers,
            tick=0.5 if self.is_slow else 0.1 if is_consensus else 0.3,
            heartbeat=3 if self.is_slow else 1,
            feature_levels={f"h{n}": MIN_FEATURE_LEVEL for n in old_hosts if rng.random() < 0.6},
        )

    def _draw_step(self, name, delay, **fixed):
        arguments = {key: getattr(self, f"draw_{key}")() for key in STEP_TYPES[name].parameters} | fixed
        self.victim = arguments.get("host", self.victim)
        return Step(delay, name, arguments)

    def _choose(self, candidates):
        if not candidates:
            raise NoCandidate
        return self.rng.choice(candidates)

    # -- services --------------------------------------------------------------------------------------------
    def draw_service(self):
        if self.subject not in self.definitions or self.rng.random() < 0.5:
            self.subject = self._choose(list(self.definitions))
        return self.subject

    def draw_job(self):
        return self._choose(
            [name for name, item in self.definitions.items() if "job" in item.get("mode", "")]
        )

    def draw_new_service(self):
        self.subject = self._choose([name for name in SERVICE_NAMES if name not in self.definitions][:1])
        return self.subject

    def draw_removed_service(self):
        del self.definitions[self.draw_service()]
        return self.subject

    def _draw_image(self):
        self.versions += 1
        is_broken = "broken-images" in self.enabled and self.rng.random() < 0.25
        return f"{self.rng.choice(BROKEN_IMAGES if is_broken else ('app', 'app', 'slow'))}:{self.versions}"

    def _add_setting(self, definition, key):
        peers = [name for name in self.definitions if name != self.subject]
        return services.add_setting(self.subject, definition, key, self.rng, peers)

    def draw_definition(self):
        definition = {"image": self._draw_image(), "replicas": self.rng.choice((1, 1, 2, 3))}
        keys = [key for key in self.enabled if key in services.KEYS]
        self.rng.shuffle(keys)
        for key in sorted(keys, key=lambda key: key not in self.focus):
            is_certain = key in self.leading and not self.definitions
            if is_certain or self.rng.random() < (0.75 if key in self.focus else 0.3):
                definition = self._add_setting(definition, key)
        if "stateful" in definition or "max-unavailable" in definition:
            definition["replicas"] = self.rng.choice((2, 3, 3))
        self.definitions[self.subject] = definition
        return definition

    def draw_changes(self):
        old = self.definitions[self.subject]
        new = old | {"image": self._draw_image()} if self.rng.random() < 0.6 else dict(old)
        keys = [key for key in (*self.enabled, *self.focus) if key in services.KEYS and key not in FIXED_KEYS]
        # Removing what a theme is about wastes the rest of the script, so it is rare.
        keys = [key for key in keys if key not in self.leading or key not in old or self.rng.random() < 0.15]
        for key in self.rng.sample(keys, min(len(keys), self.rng.choice((0, 1, 1, 2)))):
            new = {k: v for k, v in new.items() if k != key} if key in new else self._add_setting(new, key)
        if not services.is_valid(self.subject, new) or any(
            old.get(key) != new.get(key) for key in FIXED_KEYS
        ):
            new = old | {"image": self._draw_image()}
        self.definitions[self.subject] = new
        return {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}

    def draw_stack(self):
        if self.rng.random() < 0.3:
            self.definitions.pop("shop_mail", None)
        for self.subject in STACK_DEPENDENCIES:
            if self.subject not in self.definitions:
                if self.subject != "shop_mail" or self.rng.random() < 0.5:
                    self.draw_definition()
            elif self.rng.random() < (0.7 if self.subject == "shop_db" else 0.2):
                self.draw_changes()
        return {name: self.definitions[name] for name in STACK_DEPENDENCIES if name in self.definitions}

    # -- other arguments -------------------------------------------------------------------------------------
    def _list_volumes(self):
        return [volume for item in self.definitions.items() for volume in services.list_volumes(*item)]

    def draw_volume(self):
        own = self.subject in self.definitions and services.list_volumes(
            self.subject, self.definitions[self.subject]
        )
        return self._choose(own if own and self.rng.random() < 0.5 else self._list_volumes())

    def draw_node(self):
        return f"h{self.rng.randrange(self.settings.managers + self.settings.workers)}"

    def draw_host(self):
        """Prefer the hosts that matter, and the one that is already in trouble."""
        hosts = [self.draw_node(), "leader", self.victim or "leader"]
        if volumes := self._list_volumes()[:3]:
            hosts += [f"primary of {self.rng.choice(volumes)}"]
            hosts += [f"replica of {self.rng.choice(volumes)}"] * self.is_slow
        return self.rng.choice([*hosts, f"host of {self.subject}"])

    def draw_seconds(self):
        return self.rng.choice((0.3, 2, 2, 5, 12, 20, 45) if self.is_slow else (0.3, 2, 5, 12, 40))

    def draw_flag(self):
        return self.rng.random() < 0.6

    def draw_replicas(self):
        return self.rng.randint(0, 4)

    def draw_slot(self):
        return self.rng.randint(1, 3)

    def draw_revision(self):
        return self.rng.randint(0, 2)

    def draw_load(self):
        return self.rng.choice((5, 50, 150))

    def draw_offset(self):
        return self.rng.choice((-3600, -60, -8, 8, 60, 3600))

    def draw_availability(self):
        return self.rng.choice(("active", "active", "pause"))

    def draw_labels(self):
        """Options of a drain."""
        options = (
            (DRAIN_VOLUMES, "move", 0.6),
            (DRAIN_ORDER, "start-first", 0.3),
            (DRAIN_FORCE, "true", 0.1),
        )
        return {label: value for label, value, probability in options if self.rng.random() < probability}

    def draw_topics(self):
        return self.topics

    def draw_user(self):
        return self.rng.choice(("root", operations.TEAM_MEMBER))
