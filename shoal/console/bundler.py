"""On-demand bundler for the frontend's ES modules and style sheets.

Browsers discover imports with one round trip per level, which dominates load time on slow links. The server
therefore sends each module together with its transitive imports. There is no build step: bundles are created
on request, and modules can still be loaded individually.

Each module becomes a function that returns its exports. Lazily loaded bundles reuse modules that are already
registered:

    joined["js/words.js"] ??= (() => { const plain = ...; return { plain }; })();

Only the syntax that the frontend uses is supported: single-line imports and exports, named or `* as` imports,
and no import cycles.
"""

import hashlib
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

MAIN_MODULE = "js/main.js"
"""Entry module of the application shell, loaded by every page."""
STYLE_SHEETS = (
    "base",
    "parts",
    "ui",
    "forms",
    "map",
    "service",
    "stacks",
    "nodes",
    "day",
    "terminal",
    "palette",
)
"""In cascade order: later sheets override earlier ones."""

_IMPORT = re.compile(r'^import (?:\* as )?((?:(?!^import )[^"])+) from "(\.[^"]+)";$', re.MULTILINE)
_EXPORT = re.compile(r"^export ((?:async )?(?:function\*?|const|class) (\w+))", re.MULTILINE)
_COMMENT = re.compile(r"^ *(?://.*|/\*\*(?:(?!^ */\*\*)[^*]|\*(?!/))*\*/)\n", re.MULTILINE)
"""Matches full-line comments, which make up a fifth of the source size."""


def compute_asset_version(page_dir: Path) -> str:
    """Return a hash of all frontend files, used in asset URLs for cache busting."""
    # Key the cache on size and mtime, to avoid reading every file on each page load.
    files = tuple(sorted(page_dir.rglob("*.*")))
    file_stats = tuple((status.st_size, status.st_mtime_ns) for status in map(Path.stat, files))
    return _hash_assets(page_dir, files, file_stats)


@lru_cache(maxsize=2)
def _hash_assets(page_dir: Path, files: Sequence[Path], _file_stats: Sequence[tuple[int, int]]) -> str:
    """Hash file names and contents, so that all managers agree and browser caches stay valid."""
    digest = hashlib.sha256()
    for file in files:
        # Include the size, so that file boundaries affect the hash.
        digest.update(f"{file.relative_to(page_dir)} {file.stat().st_size}\n".encode() + file.read_bytes())
    return digest.hexdigest()[:12]


def get_initial_bundle(page_dir: Path, url_path: str) -> str:
    """Return the name of the first bundle to load for a URL path, such as "main+map"."""
    name = url_path.strip("/") or "map"
    if "/" not in name and (page_dir / f"js/pages/{name}.js").is_file():
        return f"main+{name}"
    return "main"


def get_bundle_entries(name: str) -> tuple[str, ...]:
    """Return a bundle's entry modules. For example, "main+map" has the map page and the shell.

    The shell comes last, because it renders the page as soon as it is evaluated.
    """
    module, _, first_page = name.partition("+")
    if first_page:
        return (f"js/pages/{first_page}.js", f"js/{module}.js")
    return (f"js/{module}.js",)


def bundle_modules(page_dir: Path, entries: Sequence[str]) -> str:
    """Bundle the entries and their imports into one module with the last entry's exports.

    Bundles without the shell are loaded only by the shell, so they omit its modules.
    """
    modules = collect_modules(page_dir, tuple(entries))
    if MAIN_MODULE not in modules:
        main_modules = collect_modules(page_dir, (MAIN_MODULE,))
        modules = tuple(module for module in modules if module not in main_modules)

    parts = ["const joined = (globalThis.joined ??= {});\n"]
    for module in modules:
        text, exports = _transform_module(page_dir, module)
        parts.append(f'joined["{module}"] ??= (() => {{\n{text}return {{ {exports} }};\n}})();\n')
    _, exports = _transform_module(page_dir, entries[-1])
    parts.append(f'export const {{ {exports} }} = joined["{entries[-1]}"];\n')
    return "".join(parts)


def bundle_styles(page_dir: Path) -> str:
    """Concatenate all style sheets."""
    return "\n".join((page_dir / f"css/{name}.css").read_text(encoding="utf-8") for name in STYLE_SHEETS)


def _transform_module(page_dir: Path, module: str) -> tuple[str, str]:
    """Rewrite a module as a function body. Returns the body and its exported names."""
    text = (page_dir / module).read_text(encoding="utf-8")
    exports = ", ".join(name for _, name in _EXPORT.findall(text))

    def rewrite_import(match: re.Match[str]) -> str:
        names = match[1].replace(" as ", ": ")
        return f'const {names} = joined["{_resolve_import(page_dir, module, match[2])}"];'

    text = _IMPORT.sub(rewrite_import, _COMMENT.sub("", text))
    return _EXPORT.sub(r"\1", text), exports


def collect_modules(page_dir: Path, entries: tuple[str, ...]) -> tuple[str, ...]:
    """Return the entries and their transitive imports in dependency order."""
    modules = dict[str, None]()

    def add(module: str) -> None:
        if module in modules:
            return
        text = (page_dir / module).read_text(encoding="utf-8")
        for _, imported in _IMPORT.findall(text):
            add(_resolve_import(page_dir, module, imported))
        modules[module] = None

    for entry in entries:
        add(entry)
    return tuple(modules)


@lru_cache(maxsize=4096)  # resolving paths takes most of the time of bundling
def _resolve_import(page_dir: Path, module: str, imported: str) -> str:
    """Resolve a relative import such as "../words.js" to a path relative to `page_dir`."""
    root = page_dir.resolve()
    return (root / module).parent.joinpath(imported).resolve().relative_to(root).as_posix()
