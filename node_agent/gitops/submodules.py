"""Fetches a commit's submodules, like `git clone --recurse-submodules`.

They are fetched into the same temporary repository, and grafted into one tree, from which the files are read.
A submodule that cannot be fetched stays a link in that tree. It is an error only if the deployment uses it.

`.gitmodules` is untrusted. Its URLs get the same checks as the repository's, so none can name a path on the
manager, and the credential is used only for the repository's own server.
"""

import asyncio
import posixpath
import re
from collections.abc import Iterator
from typing import NamedTuple

from node_agent.gitops.git import FETCH_TIMEOUT, MAX_FETCH_SIZE, Checkout, RepositoryError
from shoal.deploy.git.messages import Submodules
from shoal_common.api.stacks.gitops import (
    InvalidGitLocation,
    get_git_host,
    get_git_server,
    is_ssh_url,
    split_git_url,
    validate_git_url,
)

MAX_SUBMODULES = 100
_MAX_GITMODULES_SIZE = 64 * 1024


class _Submodule(NamedTuple):
    path: str
    url: str
    commit: str


async def fetch_submodules(checkout: Checkout, commit: str) -> Submodules:
    """Raises RepositoryError only if the manager's own repository fails."""
    pending = await _list_submodules(checkout, _Submodule("", checkout.url, commit))
    if not pending:
        return Submodules()
    fetched: list[_Submodule] = []
    errors, deadline = {}, asyncio.get_running_loop().time() + FETCH_TIMEOUT
    for count, module in enumerate(pending):  # the list grows during iteration
        try:
            if count >= MAX_SUBMODULES or await _measure(checkout) > MAX_FETCH_SIZE:
                raise RepositoryError(
                    f"the limit is {MAX_SUBMODULES} submodules or {MAX_FETCH_SIZE >> 20} MiB"
                )
            async with asyncio.timeout_at(deadline):
                await _fetch(checkout, module)
            pending += await _list_submodules(checkout, module)
            fetched.append(module)
        except TimeoutError:
            errors[module.path] = f"git timed out after {FETCH_TIMEOUT:g} s"
        except RepositoryError as error:
            errors[module.path] = str(error)
    await checkout.run_git("read-tree", commit)
    for module in fetched:
        await checkout.run_git("--work-tree=.", "update-index", "--force-remove", "--", module.path)
        await checkout.run_git("read-tree", "-i", f"--prefix={module.path}/", module.commit)
    tree = (await checkout.run_git("write-tree")).strip()
    return Submodules(tree=tree, paths=tuple(module.path for module in fetched), errors=errors)


async def _measure(checkout: Checkout) -> int:
    sizes = re.findall(r"(?m)^size\S*: (\d+)", await checkout.run_git("count-objects", "-v"))
    return sum(map(int, sizes)) * 1024


async def _list_submodules(checkout: Checkout, parent: _Submodule) -> list[_Submodule]:
    blob = f"{parent.commit}:.gitmodules"
    try:
        if int(await checkout.run_git("cat-file", "-s", blob)) > _MAX_GITMODULES_SIZE:
            return []
        listing = await checkout.run_git("config", "--no-includes", "--null", "--list", f"--blob={blob}")
    except RepositoryError:
        return []
    settings = dict(entry.partition("\n")[::2] for entry in listing.split("\0"))
    names = (key.removesuffix(".path") for key in settings if re.fullmatch(r"submodule\..+\.path", key))
    urls = {
        path: resolve_url(parent.url, settings.get(f"{name}.url", ""))
        for name in names
        if settings.get(f"{name}.update") != "none"
        if (path := posixpath.normpath(settings[f"{name}.path"])).partition("/")[0] not in ("", ".", "..")
    }
    entries = await checkout.run_git("--literal-pathspecs", "ls-tree", "-z", parent.commit, "--", *urls)
    return [
        _Submodule(posixpath.join(parent.path, path), urls[path], commit)
        for commit, path in re.findall(r"(?:^|\0)160000 commit (\w+)\t([^\0]+)", entries)
        if path in urls
    ]


async def _fetch(checkout: Checkout, module: _Submodule) -> None:
    try:
        validate_git_url(module.url)
    except InvalidGitLocation as error:
        raise RepositoryError(str(error)) from None
    problem = "its SSH server is not that of the repository. Use an https:// URL in .gitmodules"
    for url in iter_fetch_urls(checkout.url, module.url):
        try:
            await checkout.with_remote(url).fetch_commit(module.commit)
        except RepositoryError as error:
            problem = str(error)
            if error.setting == "credential" and get_git_server(url) != get_git_server(checkout.url):
                problem = (
                    "authentication required, but the credential is only sent to the repository's server"
                )
        else:
            return
    raise RepositoryError(problem)


def resolve_url(parent: str, url: str) -> str:
    """Resolve a URL such as `../theme.git`. The result has the parent's server."""
    if not url.startswith(("./", "../")):
        return url
    server, path = split_git_url(parent)
    return server + posixpath.normpath(posixpath.join(path, url))


def iter_fetch_urls(repository: str, url: str) -> Iterator[str]:
    """Yield the URLs to try for a submodule.

    A sync has either a key or a token, so on the repository's host, it also tries the repository's protocol.
    """
    if not is_ssh_url(url) or get_git_server(url) == get_git_server(repository):
        yield url
    if get_git_host(url) == get_git_host(repository) and is_ssh_url(url) != is_ssh_url(repository):
        yield split_git_url(repository)[0] + split_git_url(url)[1].lstrip("/")
