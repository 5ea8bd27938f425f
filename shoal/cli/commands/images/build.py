"""`build`: builds an image from a Dockerfile. See `shoal.client.builder.build`."""

from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.builder.build import (
    BUILD_FLAGS,
    build_with_api,
    explain_oom_kill,
    find_buildx_only_feature,
    run_buildx,
    should_use_buildx,
)
from shoal.client.errors import SilentExit
from shoal.client.flags.parser import ParsedArguments
from shoal.client.util.names import short_id


def _build(session: Session, parsed: ParsedArguments) -> None:
    flags, (source,) = parsed.flags, parsed.args
    if not should_use_buildx(session, flags, source):
        with explain_oom_kill(session):
            build_with_api(session, flags, source, session.stdin, session.out)
        return
    # The ID is the only way to refer to an untagged image, so it is printed with either builder.
    prints_id = not flags.has_any("tag", "quiet") and not find_buildx_only_feature(flags, source)
    with TemporaryDirectory() as directory, explain_oom_kill(session):
        if prints_id and "iidfile" not in flags:
            flags = flags.with_value("iidfile", f"{directory}/id")
        if code := run_buildx(session, flags, source, capture=False).returncode:
            raise SilentExit(code)
        if prints_id:
            session.print_line(f"Successfully built {short_id(Path(flags.text('iidfile')).read_text())}")


build = Command(
    "build",
    _build,
    help="Build an image from a Dockerfile",
    arguments="PATH|URL|-",
    flags=BUILD_FLAGS,
    complete="file",
    names=Names("image", "advise", "project build", is_top_level_only=True),
)
