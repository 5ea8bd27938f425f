"""MkDocs hooks: the generated command reference, heading anchors and search weights."""

import html
import re
from collections.abc import Iterable, Iterator

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from testkit.inventory.command_tree import CommandHelp, describe_shoal, describe_shoald

COMMANDS_DIRECTORY = "reference/commands/"
SEARCH_BOOSTS = {"guides/": 2, "design/": 0.1, "adr/": 0.1, COMMANDS_DIRECTORY: 0.1}
"""Search weight by path prefix. The default is 1."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each program and top-level command, and list them in the Commands section."""
    section = next(entry["Commands"] for entry in config.nav if "Commands" in entry)
    for program in (describe_shoal(), describe_shoald()):
        pages = {program.path: _render_command(program, level=1)}
        for command in sorted(program.subcommands, key=lambda command: command.name):
            pages[command.path] = (
                block
                for subcommand in command.walk()
                for block in _render_command(subcommand, level=subcommand.path.count(" "))
            )
        entries = []
        for path, blocks in pages.items():
            uri = COMMANDS_DIRECTORY + _page_name(path)
            files.append(File.generated(config, uri, content="\n\n".join(blocks)))
            entries.append({path: uri})
        section.append({program.path: entries})
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Set the page's search weight, and generate the same anchors as GitHub and GitLab."""
    for prefix, boost in SEARCH_BOOSTS.items():
        if page.file.src_uri.startswith(prefix):
            page.meta["search"] = {"boost": boost}
    used = set[str]()

    def slugify(heading: str, _separator: str) -> str:
        anchor = base = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        count = 0
        while anchor in used:
            count += 1
            anchor = f"{base}-{count}"
        used.add(anchor)
        return anchor

    config.mdx_configs["toc"]["slugify"] = slugify
    return markdown


def _page_name(path: str) -> str:
    return "-".join(path.split()[:2]) + ".md"


def _render_command(command: CommandHelp, *, level: int) -> Iterator[str]:
    """Yield the Markdown blocks that describe one command."""
    yield f"{'#' * level} {command.path}"
    for paragraph in command.description.split("\n\n"):
        # In click, \b marks a preformatted paragraph.
        if paragraph.startswith(("\b", " ")):
            yield "```text\n" + paragraph.removeprefix("\b\n") + "\n```"
        else:
            yield _escape(paragraph)
    yield f"```text\n{command.usage}\n```"
    if command.note:
        yield f"```text\n{command.note}\n```"
    if command.examples:
        yield f"```bash\n{command.examples}\n```"
    if command.aliases:
        yield _render_aliases(command.aliases)
    for title, subcommands in command.commands.items():
        yield _render_table(title, ((_render_link(child), _escape(child.summary)) for child in subcommands))
    for title, options in command.options.items():
        yield _render_table(
            title,
            (
                (
                    f"`{option.syntax}`",
                    _escape(option.description)
                    + (f"<br>{_render_aliases(option.aliases)}" if option.aliases else ""),
                )
                for option in options
            ),
        )


def _render_link(command: CommandHelp) -> str:
    return f"[`{command.name}`]({_page_name(command.path)}#{command.path.replace(' ', '-')})"


def _render_aliases(aliases: Iterable[str]) -> str:
    return "Aliases: " + ", ".join(f"`{alias}`" for alias in aliases)


def _render_table(title: str, rows: Iterable[tuple[str, str]]) -> str:
    return "\n".join(
        [f"| {title} | Description |", "|---|---|", *(f"| {name} | {text} |" for name, text in rows)]
    )


def _escape(text: str) -> str:
    """Convert help text to one line of Markdown in which only code spans have a special meaning."""
    parts = re.split(r"(`[^`]+`)", " ".join(text.split()))
    parts[::2] = (re.sub(r"[\\`*_\[\]|]", r"\\\g<0>", html.escape(part, quote=False)) for part in parts[::2])
    return "".join(parts)
