"""The promise: no text in names, labels, arguments and errors controls the terminal or begins a line.

Every command runs against a daemon all of whose text is hostile. A command that is new belongs into the
table.
"""

import io
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.cli import main
from shoal.cli.framework.command import CommandGroup
from shoal.cli.services.progress import LineDisplay, ProgressBar, ProgressView, TerminalDisplay
from tests.unit.shoal.cli.hostile_daemon import EVIL, HostileDaemon, Listening

OBEYED = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|^FORGED", re.MULTILINE)
DRAWN = re.compile("\x1b\\[2K\r?|\x1b\\[\\d+[Am]")
"""What our own progress and tables write."""

LINES: dict[str, tuple[str, ...]] = {
    "attach": (),  # the terminal is the other program's
    "audit": ("", "--since 1d", "--format {{.What}}"),
    "build": (),  # what programs write, in commands/test_build
    "builder build": (),
    "builder prune": ("-f",),
    "cluster activate": ("",),
    "cluster backup disable": ("",),
    "cluster backup enable": (),  # prints the same as `status` and `run`
    "cluster backup ls": ("",),
    "cluster backup run": ("",),
    "cluster backup status": ("", "--format json"),
    "cluster backup verify": ("",),
    "cluster create": (),  # needs an SSH server; prints only through the session
    "cluster restore": ("FILE",),
    "cluster snapshot inspect": (),  # a file's facts, whose names are ours
    "cluster snapshot save": (),
    "cluster upgrade": ("--dry-run", "--cancel"),
    "commit": ("a",),
    "completion bash": ("",),
    "completion fish": ("",),
    "completion zsh": ("",),
    "config create": ("a FILE",),
    "config inspect": ("a", "--pretty a", "-f {{.Spec.Labels}}{{json\\ .}} a"),
    "config ls": ("", "--format json", "--format {{.Labels}}", "--format table\\ {{.Labels}}\\t{{.Name}}"),
    "config rm": ("a",),
    "config update": ("-d a FILE", "a FILE"),
    "config versions": ("a",),
    "console": (),  # a browser shows it, which obeys no characters
    "container attach": (),
    "container commit": ("a",),
    "container cp": (),
    "container create": ("a",),
    "container diff": ("a",),
    "container exec": (),
    "container export": (),
    "container inspect": ("a",),
    "container kill": ("a",),
    "container logs": (),
    "container ls": ("",),
    "container pause": ("a",),
    "container port": ("a",),
    "container prune": ("-f",),
    "container rename": ("a b",),
    "container restart": ("a",),
    "container rm": ("a",),
    "container run": (),
    "container start": ("a",),
    "container stats": ("--no-stream a",),
    "container stop": ("a",),
    "container top": ("a",),
    "container unpause": ("a",),
    "container update": ("--cpus 1 a",),
    "container wait": ("a",),
    "cp": (),  # bytes to a file
    "context create": ("--description EVIL --docker host=/x aa",),
    "context export": ("default -",),
    "context import": ("aa FILE",),
    "context inspect": ("", "-f {{.Name}}"),
    "context ls": ("",),
    "context rm": ("aa",),
    "context show": ("",),
    "context update": ("default",),
    "context use": ("default",),
    "create": ("a",),
    "diff": ("a",),
    "doctor": (),  # the daemon's own program takes over
    "down": ("-f FILE", "-v -f FILE", "-f FILE web"),
    "events": ("", "--format json", "--format {{.Actor.Attributes}}"),
    "exec": (),  # the terminal is the other program's
    "export": (),  # so is this
    "history": ("a", "--no-trunc a", "--format {{.Comment}} a"),
    "image build": (),
    "image history": ("a",),
    "image import": ("FILE",),
    "image inspect": ("a",),
    "image load": ("-i FILE",),
    "image ls": ("",),
    "image prune": ("-f", "-f --all-nodes"),
    "image pull": ("a",),
    "image push": ("a",),
    "image rm": ("a",),
    "image save": (),
    "image tag": ("a b",),
    "images": ("", "-q", "--digests", "--format {{.Repository}}", "--format json"),
    "import": ("FILE",),
    "info": ("", "--format {{.Name}}", "--format json"),
    "inspect": ("a", "-f {{.Config}}{{.Name}} a", "--type volume a"),
    "kill": ("a",),
    "load": ("-i FILE",),
    "login": ("-u a -p b a",),
    "logout": ("a",),
    "logs": (),  # a program's own lines: below
    "manifest inspect": (),  # it asks a registry: test_cli_registry
    "network connect": ("a b",),
    "network create": ("a",),
    "network disconnect": ("a b",),
    "network inspect": ("a", "-f {{.Labels}} a"),
    "network ls": ("", "--format {{.Name}}", "--format raw"),
    "network prune": ("-f",),
    "network rm": ("a",),
    "node add": (),  # as `cluster create`
    "node demote": ("a",),
    "node forget-mount": ("a /mnt",),
    "node inspect": ("a", "--pretty a", "-f {{.Spec.Labels}} a"),
    "node ls": ("", "--format {{.Hostname}}", "--usage"),
    "node promote": ("a",),
    "node ps": ("a",),
    "node reboot": ("--yes a", "--all --dry-run", "--cancel"),
    "node rm": ("a",),
    "node update": ("--availability drain a", "--availability drain --dry-run a"),
    "pause": ("a",),
    "plugin disable": ("a",),
    "plugin enable": ("a",),
    "plugin inspect": ("a",),
    "plugin install": ("--grant-all-permissions a", "a"),
    "plugin ls": ("", "--format {{.Description}}"),
    "plugin rm": ("a",),
    "plugin set": ("a b=c",),
    "plugin upgrade": ("a b",),
    "port": ("a",),
    "port-forward": (),  # runs until interrupted
    "project attach": (),
    "project build": (),  # as build
    "project commit": (),
    "project config": ("-f FILE", "--format json -f FILE"),
    "project cp": (),
    "project create": ("--dry-run -f FILE",),
    "project down": ("-f FILE",),
    "project env apply": ("-p b --dry-run",),
    "project env export": ("-p b",),
    "project env import": ("-y -p b --as key FILE",),
    "project env ls": ("-p b", "-p b --show-values"),
    "project env set": ("-p b A=1",),
    "project env unset": ("-p b A",),
    "project events": ("-p a", "-p a --json"),
    "project exec": ("-p a a b",),
    "project export": (),
    "project history": ("-p a", "-p a --revision 2"),
    "project images": ("-p a", "-p a -q", "-p a --format json"),
    "project kill": ("-p a", "-p a a"),
    "project logs": ("-p a -t", "-p a a"),
    "project ls": ("", "-a", "--format {{.Name}}"),
    "project pause": ("-p a", "-p a a"),
    "project port": ("-p a a 1", "-p a a 80"),
    "project port-forward": (),  # runs until interrupted
    "project ps": ("-p a -a", "-p a --services -a", "-p a --format json -a", "-p a -a --format {{.Status}}"),
    "project pull": ("-f FILE",),
    "project push": ("-f FILE",),
    "project restart": (),  # waits for tasks, as start
    "project rm": ("-p a -f",),
    "project rollback": ("-p a", "-p a --dry-run"),
    "project run": (),
    "project scale": (),
    "project start": (),
    "project stats": ("-p a --no-stream",),
    "project status": ("-p a", "-p a --since 1h"),
    "project stop": (),
    "project top": ("-p a",),
    "project unpause": ("-p a", "-p a a"),
    "project up": ("--dry-run -f FILE",),
    "project version": ("", "--short"),
    "project volumes": ("-p a", "-p a -q", "-p a --format json"),
    "project wait": (),
    "project watch": (),
    "ps": (
        "",
        "--no-trunc -a",
        "--format json",
        "--format {{.Names}}{{.Labels}}",
        "--format table\\ {{.Mounts}}\\t{{.Ports}}",
    ),
    "pull": ("a",),
    "push": ("a",),
    "rename": ("a b",),
    "restart": ("a",),
    "rm": ("a",),
    "rmi": ("a",),
    "rollback": ("-p a",),
    "run": (),  # so it is here
    "save": (),  # and this
    "search": ("a", "--no-trunc a"),
    "secret create": ("a FILE",),
    "secret inspect": ("a", "--pretty a"),
    "secret ls": ("", '--format {{.Label\\ "a"}}'),
    "secret rm": ("a",),
    "secret update": ("-d a FILE",),
    "secret versions": ("a",),
    "service create": ("-d a", "-d --network a b"),
    "service history": ("a", "--no-trunc a"),
    "service inspect": (
        "a",
        "--pretty a",
        "-f {{println\\ .Spec.Name}}{{range\\ .Spec.TaskTemplate.ContainerSpec.Env}}{{.}}{{end}} a",
    ),
    "service logs": ("a", "--details -t a"),
    "service ls": (
        "",
        "--format {{.Name}}",
        "--format {{upper\\ .Name}}",
        '--format {{printf\\ "%s"\\ .Name}}',
    ),
    "service promote": ("-d a",),
    "service ps": ("id1", "--no-trunc id1", "--format {{.Error}} id1", "--usage id1"),
    "service rebalance": ("-d id1",),
    "service rebuild": ("-d -y id1 2",),
    "project backup": ("-d -p a",),
    "project restore": ("-d -y -p a",),
    "stack restore": ("-d -y a", "--dry-run --from b a"),
    "service restore": ("-d -y a", "--dry-run --undo a"),
    "service rm": ("a",),
    "service rollback": ("-d a",),
    "service run": ("-d a",),
    "service runs": ("a", "--no-trunc a"),
    "service scale": ("-d a=2",),
    "service stats": ("a",),
    "service update": ("-d --image b a", "--pause a", "-d --continue a"),
    "service why": ("id1", "--format json id1", "--to db id1"),
    "stack config": ("-c FILE",),
    "stack deploy": ("-c FILE a", "--dry-run -c FILE a"),
    "stack diff": ("-c FILE a",),
    "stack history": ("a", "--revision 2 a", "--format {{.Message}} a", "--revision 2 --format json a"),
    "stack logs": ("a",),
    "stack ls": ("", "--format {{.Name}}"),
    "stack pause": ("a",),
    "stack ps": ("a",),
    "stack rm": ("-d a",),
    "stack rollback": ("a", "--dry-run a"),
    "stack services": ("a",),
    "stack status": ("a", "--wait a", "--format json a"),
    "stack sync": ("-d a",),
    "stack unfollow": ("a",),
    "stack unpause": ("a",),
    "start": ("a",),
    "stats": ("--no-stream a",),
    "status": ("", "--format json", "--since 1h", "--since 1h --stack a --service b --format json"),
    "stop": ("a", "a b"),
    "swarm adopt": (),  # another program
    "swarm ca": ("",),
    "swarm init": ("",),
    "swarm join": ("a:1",),
    "swarm join-token": ("worker", "-q worker"),
    "swarm leave": ("",),
    "swarm unlock": ("",),
    "swarm unlock-key": ("",),
    "swarm update": ("--autolock",),
    "system df": ("", "-v"),
    "system dial-stdio": (),  # bytes
    "system prune": ("-f",),
    "system events": ("",),
    "system info": ("",),
    "tag": ("a b",),
    "task inspect": ("a", "-f {{.Status.Err}} a"),
    "task logs": ("a",),
    "task ls": ("",),
    "task why": ("a",),
    "team add": ("a b",),
    "team create": ("--stack a a",),
    "team grant": ("a b",),
    "team inspect": ("a", "-f {{.Name}} a"),
    "team ls": ("", "-q", "--format {{.Members}}"),
    "team remove": ("a b",),
    "team rm": ("a",),
    "team update": ("--limit-cpu 2 a", "--stack-add b a"),
    "top": ("a",),
    "unpause": ("a",),
    "up": ("--dry-run -f FILE", "-y -d -f FILE --wait-timeout 0"),
    "update": ("--cpus 1 a",),
    "user cert": (),
    "user credentials": ("", "--no-trunc", "--format {{.User}}", "a"),
    "user invite": ("a",),
    "user ls": ("", "-q", "--format {{.Teams}}"),
    "user password": ("a",),
    "user revoke": ("a",),
    "user rm": ("a",),
    "user token": ("a",),
    "version": ("", "--format {{.Server.Version}}"),
    "volume backup": ("a", "--detach a", "--stop a"),
    "volume backups": ("", "--all --no-trunc a", "-q"),
    "volume replicate": ("a", "--detach a", "--rm a"),
    "volume create": ("a",),
    "volume forget": ("a",),
    "volume set-primary": ("a b",),
    "volume inspect": ("a", "-f {{.Labels}} a"),
    "volume move": ("a b", "--detach a b", "--stop a"),
    "volume ls": ("", "--long", "-q", "--format {{.Labels}}"),
    "volume prune": ("-f",),
    "volume restore": ("-f a", "-f --detach a", "--stop a"),
    "volume rm": ("a",),
    "wait": ("a",),
    "whoami": ("",),
}


@pytest.fixture(scope="module", params=["answers", "refuses"])
def daemon(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    path = str(tmp_path_factory.mktemp("d") / "s")
    with Listening(path, type("Daemon", (HostileDaemon,), {"refuses": request.param == "refuses"})) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        yield path
        server.shutdown()
        thread.join()


class Screen(io.StringIO):
    def isatty(self) -> bool:
        return True

    @property
    def buffer(self) -> SimpleNamespace:
        return SimpleNamespace(write=lambda data: self.write(data.decode()), flush=self.flush)


def commands(group: CommandGroup, path: str = "") -> Iterator[str]:
    for name in group.entries:
        found = group.find(name)
        if isinstance(found, CommandGroup):
            yield from commands(found, f"{path}{name} ")
        else:
            yield f"{path}{name}"


def test_every_command_is_in_the_table() -> None:
    assert sorted(commands(main.RootCommand())) == sorted(LINES)


@pytest.mark.slow
@pytest.mark.parametrize(
    "line", [f"{command} {words}".strip() for command, lines in LINES.items() for words in lines]
)
def test_no_command_lets_text_steer_a_terminal(
    daemon: str, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file.yml"
    file.write_text('services: {web: {image: busybox, labels: {a: "\\e[31m\\u202e"}}}\n')
    words = [word.replace("\0", " ") for word in line.replace("\\ ", "\0").replace("FILE", str(file)).split()]
    screen = Screen()
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"key\n")))
    code = main.run_and_report(["-H", f"unix://{daemon}", *words])
    told = screen.getvalue()
    assert code != 70, told
    assert OBEYED.search(DRAWN.sub("", told)) is None, repr(told)


def test_a_programs_log_may_colour_a_terminal_and_nothing_else(
    daemon: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "stderr", screen)
    main.run_and_report(["-H", f"unix://{daemon}", "logs", "a"])
    assert OBEYED.search(screen.getvalue().replace("\x1b[31m", "").replace("\nFORGED", "")) is None, repr(
        screen.getvalue()
    )


@pytest.mark.parametrize(
    "line",
    [
        "service inspect EVIL",
        "service ps EVIL",
        "service scale -d EVIL=3",
        "task logs EVIL",
        "EVIL ls",
        "service EVIL",
    ],
)
def test_what_was_typed_is_text_too(daemon: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen()
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "stderr", screen)
    main.run_and_report(["-H", f"unix://{daemon}", *(word.replace("EVIL", EVIL) for word in line.split())])
    assert OBEYED.search(DRAWN.sub("", screen.getvalue())) is None, repr(screen.getvalue())


@pytest.mark.parametrize("display", [TerminalDisplay, LineDisplay])
def test_progress_shows_a_tasks_error_and_does_not_obey_it(
    display: type[TerminalDisplay] | type[LineDisplay],
) -> None:
    out = io.StringIO()
    bars = (ProgressBar("1/2", EVIL), ProgressBar("2/2", EVIL, 1, 2))
    display(out).show(ProgressView((ProgressBar("overall", EVIL),), bars, ProgressBar("verify", EVIL)))
    assert OBEYED.search(out.getvalue().replace("\x1b[2K\r", "")) is None
