"""A page asks for one file with all its modules, each after those that it imports, and for no other modules."""

import re
from functools import cache
from pathlib import Path

import pytest

from shoal.console.bundler import (
    STYLE_SHEETS,
    bundle_modules,
    bundle_styles,
    collect_modules,
    compute_asset_version,
    get_bundle_entries,
    get_initial_bundle,
)
from shoal.console.server import PAGE_DIR

ORDER = cache(collect_modules)
MODULES = sorted(file.relative_to(PAGE_DIR).as_posix() for file in PAGE_DIR.rglob("*.js"))


def write(page: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (page / name).parent.mkdir(exist_ok=True, parents=True)
        (page / name).write_text(text)


def test_what_a_module_imports_comes_before_it(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "js/main.js": 'import * as api from "./a/b.js";\nconst lazy = () => import("./d.js");\n',
            "js/a/b.js": 'import { c as d } from "../c.js";\n// A comment.\nexport const b = d;\n',
            "js/c.js": 'export function c() {}\nconst text = "./nothing.js";\n',
        },
    )
    assert collect_modules(tmp_path, ("js/main.js",)) == ("js/c.js", "js/a/b.js", "js/main.js")
    joined = bundle_modules(tmp_path, ("js/main.js",))
    assert 'const { c: d } = joined["js/c.js"];\nconst b = d;\nreturn { b };' in joined
    assert 'const api = joined["js/a/b.js"];' in joined


def test_an_upgrade_brings_modules_in_their_new_order_before_the_console_restarts(tmp_path: Path) -> None:
    write(tmp_path, {"js/main.js": 'import { a } from "./a.js";\n', "js/a.js": "", "js/b.js": ""})
    assert collect_modules(tmp_path, ("js/main.js",)) == ("js/a.js", "js/main.js")
    write(tmp_path, {"js/a.js": 'import { b } from "./b.js";\n'})
    assert collect_modules(tmp_path, ("js/main.js",)) == ("js/b.js", "js/a.js", "js/main.js")


def test_a_page_that_is_opened_later_leaves_out_what_every_page_has(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "js/main.js": 'import { a } from "./a.js";\n',
            "js/a.js": "export const a = 1;\n",
            "js/pages/map.js": 'import { a } from "../a.js";\nexport const show = a;\n',
        },
    )
    assert 'joined["js/a.js"] ??=' in bundle_modules(tmp_path, get_bundle_entries("main+map"))
    later = bundle_modules(tmp_path, get_bundle_entries("pages/map"))
    assert 'joined["js/a.js"] ??=' not in later
    assert later.endswith('export const { show } = joined["js/pages/map.js"];\n')


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_each_module_is_written_so_that_it_can_be_joined(module: str) -> None:
    joined = bundle_modules(PAGE_DIR, (module,)).splitlines()
    assert [line for line in joined if re.match(r"(import|export)\b(?!\()", line)] == joined[-1:]
    order = ORDER(PAGE_DIR, (module,))
    for at, one in enumerate(order):
        assert set(ORDER(PAGE_DIR, (one,))) <= set(order[: at + 1]), f"{one} is part of a cycle"


def test_each_name_that_a_module_imports_is_there() -> None:
    joined = bundle_modules(PAGE_DIR, MODULES)
    exports = dict(
        re.findall(r'^joined\["(.+?)"\] \?\?= .*?^return \{ (.*?) \};$', joined, re.MULTILINE | re.DOTALL)
    )
    for names, source in re.findall(r'^const \{ (.+?) \} = joined\["(.+?)"\];$', joined, re.MULTILINE):
        if not names.strip():
            continue
        taken = {name.partition(":")[0].strip() for name in names.split(",")}
        assert taken <= set(exports[source].split(", ")), source


def test_each_style_sheet_is_in_the_joined_one() -> None:
    assert sorted(STYLE_SHEETS) == sorted(file.stem for file in (PAGE_DIR / "css").glob("*.css"))
    assert "#again" in bundle_styles(PAGE_DIR)


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("/", "main+map"),
        ("/nodes", "main+nodes"),
        ("/nodes/", "main+nodes"),
        ("/nodes/w1", "main"),
        ("/../x", "main"),
    ],
)
def test_an_address_begins_with_the_modules_of_its_page(address: str, name: str) -> None:
    assert get_initial_bundle(PAGE_DIR, address) == name


def test_files_that_were_changed_have_another_address(tmp_path: Path) -> None:
    write(tmp_path, {"js/a.js": "1"})
    before = compute_asset_version(tmp_path)
    assert compute_asset_version(tmp_path) == before
    write(tmp_path, {"js/a.js": "12"})
    assert compute_asset_version(tmp_path) != before
