"""Screenshots of the console's map with fake swarms, for visual review and for README.md.

    python -m testkit.console.console_pictures build/console ['*-nodes-well-dark-*' ...]
    python -m testkit.console.console_pictures --readme docs/console.png

Text is rendered in Inter (Debian's fonts-inter) if installed, the closest match to common system fonts.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path

from playwright.async_api import Browser, async_playwright

from testkit.console.fake_api_data import FakeApiData, large, shop
from testkit.console.scripted_console import serve_console
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM

SWARMS: dict[str, Callable[[], FakeApiData]] = {
    "5-nodes-troubles": lambda: shop(now=time.time()),
    "5-nodes-well": lambda: shop(now=time.time(), well=True),
    "100-nodes-troubles": lambda: large(now=time.time()),
    "20-nodes-well": lambda: large(now=time.time(), nodes=20, tasks=408, well=True),
}
SIZES = {390: 844, 1400: 1000, 1920: 1080, 2560: 1440}
FONTS = """<?xml version="1.0"?><!DOCTYPE fontconfig SYSTEM "fonts.dtd"><fontconfig>
<dir>/usr/share/fonts</dir><dir prefix="xdg">fonts</dir><cachedir prefix="xdg">fontconfig</cachedir>
<alias binding="strong"><family>system-ui</family><prefer><family>Inter</family><family>DejaVu Sans</family></prefer></alias>
<alias binding="strong"><family>monospace</family><prefer><family>DejaVu Sans Mono</family></prefer></alias></fontconfig>"""


async def take_screenshot(
    browser: Browser, swarm: FakeApiData, path: Path, *, width: int, scheme: str, scale: float = 1
) -> None:
    """Capture the full page, or only the viewport at wall display sizes."""
    async with serve_console(swarm) as (address, _):
        page = await browser.new_page(
            viewport={"width": width, "height": SIZES[width]},
            color_scheme="dark" if scheme == "dark" else "light",
            device_scale_factor=scale,
        )
        page.on("console", lambda line: print(line.text))
        page.on("pageerror", print)
        await page.goto(address)
        await page.locator("#map .tile").first.wait_for(state="attached")
        await page.locator("h1").first.wait_for()
        await page.screenshot(path=path, full_page=width < 1800)
        await page.close()


async def _main(output_path: Path, patterns: list[str], *, readme: bool) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as fonts:
        fonts.write(FONTS)
        fonts.flush()
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(
                executable_path=CHROMIUM,
                args=BROWSER_FLAGS,
                env={**os.environ, "FONTCONFIG_FILE": fonts.name},
            )
            if readme:
                await take_screenshot(
                    browser, shop(now=time.time()), output_path, width=1400, scheme="light", scale=1.5
                )
                return
            output_path.mkdir(parents=True, exist_ok=True)
            variants = {
                f"{name}-{scheme}-{width}": (name, scheme, width)
                for name in SWARMS
                for scheme in ("light", "dark")
                for width in SIZES
            }
            for title, (name, scheme, width) in variants.items():
                if any(fnmatch(title, pattern) for pattern in patterns or ["*"]):
                    await take_screenshot(
                        browser, SWARMS[name](), output_path / f"{title}.png", width=width, scheme=scheme
                    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--readme", action="store_true")
    parser.add_argument("into", type=Path)
    parser.add_argument("wanted", nargs="*")
    args = parser.parse_args()
    asyncio.run(_main(args.into, args.wanted, readme=args.readme))
