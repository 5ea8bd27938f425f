"""Non-interactive Git client. Each operation runs in a subprocess with time and size limits.

Git inherits no host configuration except proxies and CA certificates. Only HTTPS, HTTP and SSH are allowed,
and an SSH host must present one of its pinned host keys.

Git's redirect handling is disabled because it would leak the token to any redirect target. Instead,
`_fetch_redirect_target` resolves redirects, and allows only same-host redirects when a token is in use.
"""

import asyncio
import os
import re
import shlex
import signal
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urljoin, urlsplit

from msgspec.structs import replace

from shoal_common.api.errors import ShoalError
from shoal_common.api.stacks.gitops import (
    Commit,
    Repository,
    get_git_server,
    is_ssh_url,
    split_git_url,
    url_userinfo,
)
from shoal_common.http.external_client import request
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.trust import load_client_context
from shoal_common.http.urls import strip_url_credentials
from shoal_common.system.background_priority import move_to_background
from shoal_common.system.ssh import ssh_command
from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls

COMMAND_TIMEOUT, FETCH_TIMEOUT = 30.0, 300.0
"""Seconds."""
MAX_FETCH_SIZE = 512 * 1024 * 1024
"""Maximum compressed size of a commit's files, in bytes."""
MAX_HISTORY_DEPTH = 500
"""Number of commits to search for the deployed commit."""
_PROXY_VARIABLES = (
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "ALL_PROXY",
    "all_proxy",
)
_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
MAX_REDIRECTS = 5
_INFO_REFS_PATH = "/info/refs?service=git-upload-pack"
"""Suffix of the first URL that Git requests over HTTP."""
_FETCHED_REF = "refs/shoal/new"
"""Not a branch, which cannot point to an annotated tag."""
_REDIRECT = re.compile(r"returned error: 30[12378]\b")
_HOST_KEY_ERROR = "Host key verification failed"
_AUTH_ERRORS = ("Permission denied (", "could not read Username", "Authentication failed")
_EXIT_COMMAND_NOT_FOUND = 127
_MAX_MESSAGE_LENGTH = 300


# -- temporary checkouts -------------------------------------------------------------------------------------
class RepositoryError(Exception):
    """The repository cannot be read.

    The message never contains a password, because Git is not given one that it could print. `setting` is the
    likely cause: "url", "ref" or "credential".
    """

    def __init__(self, message: str, setting: str = "url", *, code: str = "") -> None:
        super().__init__(message)
        self.setting, self.code = setting, code


class _Redirected(RepositoryError):
    """The server responded with a redirect."""


class Checkout:
    """A temporary bare clone of a repository."""

    def __init__(self, directory: Path, key_dir: Path, repository: Repository, credential: bytes) -> None:
        """`directory` must be empty. The SSH key, if any, is written to `key_dir`."""
        self.directory = directory
        self._repository = repository
        # A username in the URL would make Git prompt for a password.
        self._url = repository.url if is_ssh_url(repository.url) else strip_url_credentials(repository.url)
        self._authorization = (
            "" if is_ssh_url(repository.url) else build_auth_header(credential, repository.url)
        )
        self._credential, self._key_dir = credential, key_dir
        self._environment = prepare_git_environment(repository, credential, key_dir)
        self._object_format = "sha1"
        """The remote's hash algorithm, once `fetch_head` has seen it."""

    @property
    def url(self) -> str:
        return self._repository.url

    def with_remote(self, url: str) -> Checkout:
        """Return a client that fetches `url` into this clone. Only the same server gets the credential."""
        is_same_server = get_git_server(url) == get_git_server(self.url)
        if is_same_server and not is_ssh_url(url):
            url = split_git_url(self.url)[0] + split_git_url(url)[1]  # the token's username
        key_dir = Path(tempfile.mkdtemp(dir=self._key_dir))
        credential = self._credential if is_same_server else b""
        return Checkout(self.directory, key_dir, replace(self._repository, url=url), credential)

    async def fetch_commit(self, commit: str) -> None:
        """Fetch a commit by its ID. Raises RepositoryError."""
        await self._list_remote("HEAD")
        fetch = ("fetch", "--quiet", "--no-tags", "--no-recurse-submodules")
        try:
            await self.run_git(*fetch, "--depth=1", "--", self._url, commit, timeout=FETCH_TIMEOUT)
        except RepositoryError:
            # Some servers offer only branches and tags.
            refs = (f"+refs/{kind}/*:refs/shoal/{commit}/{kind}/*" for kind in ("heads", "tags"))
            await self.run_git(*fetch, "--", self._url, *refs, timeout=FETCH_TIMEOUT)
        try:
            await self.run_git("cat-file", "-e", f"{commit}^{{commit}}")
        except RepositoryError:
            raise RepositoryError(f"commit {commit[:7]} has not been pushed") from None

    async def _list_remote(self, *names: str) -> str:
        """List refs, and follow redirects for all later commands."""
        for _ in range(MAX_REDIRECTS):
            try:
                return await self.run_git("ls-remote", "--", self._url, *names)
            except _Redirected:
                self._url = await _fetch_redirect_target(self._url, self._authorization)
        raise RepositoryError(f"too many redirects (more than {MAX_REDIRECTS})")

    async def fetch_head(self) -> tuple[str, str]:
        """Return the remote's head commit ID and full ref name. Raises RepositoryError."""
        ref = self._repository.ref
        if ref:
            names = [f"refs/heads/{ref}", f"refs/tags/{ref}^{{}}", f"refs/tags/{ref}"]
        else:
            names = ["HEAD"]
        output = await self._list_remote(*names)
        # Prefer a branch to a tag of the same name, and a peeled tag to the tag object.
        commits = {}
        for line in output.splitlines():
            commit, _, name = line.partition("\t")
            commits[name] = commit
        for name in names:
            if name in commits:
                self._object_format = "sha256" if len(commits[name]) == 64 else "sha1"
                return commits[name], name.removesuffix("^{}")
        if ref:
            raise RepositoryError(f"branch or tag {ref} not found", "ref")
        raise RepositoryError("the repository has no commits")

    async def fetch(self, name: str) -> Commit:
        """Shallow-fetch the ref's head commit. Raises RepositoryError."""
        await self.run_git("init", "--quiet", "--bare", f"--object-format={self._object_format}")
        await self._fetch(name, depth=1)
        output = await self.run_git("log", "-1", "--format=%H%n%ct%n%s", f"{_FETCHED_REF}^{{commit}}")
        commit_id, timestamp, subject = output.split("\n", 2)
        return Commit(
            id=commit_id,
            at=int(timestamp),
            subject=escape_control_chars(subject.strip())[:_MAX_MESSAGE_LENGTH],
        )

    async def descends_from(self, ancestor: Commit, name: str) -> bool:
        """Return True if the fetched commit descends from `ancestor`. Raises RepositoryError."""
        # The initial fetch had depth 1.
        await self._fetch(name, depth=MAX_HISTORY_DEPTH)
        with suppress(RepositoryError):
            await self.run_git("merge-base", "--is-ancestor", ancestor.id, _FETCHED_REF)
            return True
        return False

    async def _fetch(self, name: str, *, depth: int) -> None:
        source = ("--", self._url, f"+{name}:{_FETCHED_REF}")
        await self.run_git(
            "fetch", "--quiet", "--no-tags", f"--depth={depth}", *source, timeout=FETCH_TIMEOUT
        )

    async def run_git(self, *arguments: str, timeout: float = COMMAND_TIMEOUT) -> str:
        """Run Git and return its output. Raises RepositoryError.

        File sizes are limited because the repository is untrusted. The whole process group is killed
        afterward, because Git leaves `ssh` running when it is terminated.
        """
        # `ulimit -f` counts 512-byte blocks.
        argv = ("sh", "-c", f'ulimit -f {MAX_FETCH_SIZE // 512}; exec git "$@"', "git", *arguments)
        process = await asyncio.create_subprocess_exec(
            *argv,
            cwd=self.directory,
            env=self._environment,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=PIPE,
            start_new_session=True,
        )
        try:
            await asyncio.to_thread(move_to_background, process.pid)
            async with asyncio.timeout(timeout):
                output, errors = await process.communicate()
        except TimeoutError:
            raise RepositoryError(f"git timed out after {timeout:g} s") from None
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
        if process.returncode == -signal.SIGXFSZ or b"File too large" in errors:
            raise RepositoryError(f"the repository exceeds the size limit of {MAX_FETCH_SIZE // 1024**2} MiB")
        if process.returncode == _EXIT_COMMAND_NOT_FOUND:
            raise RepositoryError(
                "git is not installed on the manager that fetches the repository. Install git on all managers"
            )
        if process.returncode:
            text = errors.decode("utf-8", "replace")
            message = summarize_git_error(text, has_credential=bool(self._credential))
            if _REDIRECT.search(text):
                raise _Redirected(message)
            if _is_auth_error(text):
                code = "invalid_credentials" if self._credential else "credentials_required"
                raise RepositoryError(message, "credential", code=code)
            raise RepositoryError(message)
        return output.decode("utf-8", "replace")


@contextmanager
def temporary_checkout(
    directory: Path, key_dir: Path, repository: Repository, credential: bytes
) -> Iterator[Checkout]:
    """Yield a temporary checkout. Keys are written only under `key_dir`, which is memory-backed."""
    for parent in (directory, key_dir):
        parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with (
        tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as temp_dir,
        tempfile.TemporaryDirectory(dir=key_dir, ignore_cleanup_errors=True) as temp_key_dir,
    ):
        yield Checkout(Path(temp_dir), Path(temp_key_dir), repository, credential)


# -- credentials and URLs ------------------------------------------------------------------------------------
def prepare_git_environment(repository: Repository, credential: bytes, key_dir: Path) -> Mapping[str, str]:
    """Return the environment for Git and ssh. Writes the SSH key, if any, to `key_dir`."""
    variables = {name: os.environ[name] for name in (*_PROXY_VARIABLES, *_CA_VARIABLES) if name in os.environ}
    # Git must not follow redirects or run external programs.
    settings = {
        "http.followRedirects": "false",
        "gc.auto": "0",
        "core.hooksPath": os.devnull,
        "credential.helper": "",
    }
    # Git ignores SSL_CERT_FILE.
    if "SSL_CERT_FILE" in variables:
        settings["http.sslCAInfo"] = variables["SSL_CERT_FILE"]
    if is_ssh_url(repository.url):
        variables["GIT_SSH_COMMAND"] = _prepare_ssh_command(repository, credential, key_dir)
    elif auth_header := build_auth_header(credential, repository.url):
        settings["http.extraHeader"] = f"Authorization: {auth_header}"
    # Pass settings in the environment, because command lines are visible to all users.
    for index, (name, value) in enumerate(settings.items()):
        variables[f"GIT_CONFIG_KEY_{index}"] = name
        variables[f"GIT_CONFIG_VALUE_{index}"] = value
    return {
        **variables,
        "PATH": os.environ.get("PATH", os.defpath),
        "HOME": str(key_dir),
        "LC_ALL": "C.UTF-8",
        "GIT_CONFIG_COUNT": str(len(settings)),
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_ALLOW_PROTOCOL": "https:http:ssh",
        "GIT_TERMINAL_PROMPT": "0",
        "SSH_ASKPASS_REQUIRE": "never",
    }


def build_auth_header(credential: bytes, url: str = "") -> str:
    """Return the Authorization header value for a token, or an empty string if there is no token.

    The username comes from the token or the URL.
    """
    token = credential.strip()
    if not token:
        return ""
    if b":" not in token:
        # Most Git hosts accept any username with a token.
        token = (url_userinfo(url) or "git").encode() + b":" + token
    return f"Basic {b64encode(token).decode()}"


async def _fetch_redirect_target(url: str, authorization: str) -> str:
    """Return the repository URL that the server redirects to. Raises RepositoryError."""
    headers = [("Authorization", authorization)] if authorization else []
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT):
            context = await load_client_context()
            response = await request(
                "GET",
                f"{url}{_INFO_REFS_PATH}",
                b"",
                headers,
                environ=os.environ,
                context=context,
                truncate=True,
            )
    except (OSError, ShoalError, RemoteProtocolError) as error:
        raise RepositoryError(
            f"cannot determine the redirect target: {escape_control_chars(str(error))}"
        ) from None
    target = urljoin(f"{url}{_INFO_REFS_PATH}", response.headers.get("location"))
    new_url = target.partition("?")[0].removesuffix(_INFO_REFS_PATH.partition("?")[0])
    old, new = urlsplit(url), urlsplit(new_url)
    if new.scheme not in ("http", "https") or not target.endswith(_INFO_REFS_PATH):
        raise RepositoryError(
            f"redirected to {escape_control_chars(strip_url_credentials(target))}, which is not a Git "
            "repository"
        )
    # An upgrade from HTTP to HTTPS on the same host is safe.
    is_same_host = new.hostname == old.hostname and (new.scheme, new.port) in (
        (old.scheme, old.port),
        ("https", None),
    )
    if authorization and not is_same_host:
        raise RepositoryError(
            f"the repository has moved to {escape_control_chars(strip_url_credentials(new_url))}. If you "
            "trust that host with the token, deploy from the new URL"
        )
    return new_url


def _prepare_ssh_command(repository: Repository, credential: bytes, key_dir: Path) -> str:
    hosts, key = key_dir / "known_hosts", key_dir / "key"
    hosts.write_text(f"{repository.host_keys.strip()}\n")
    key.touch(mode=0o600)
    # ssh rejects keys with CRLF line endings or without a trailing newline.
    key.write_bytes(credential.replace(b"\r\n", b"\n").strip() + b"\n")
    return shlex.join(ssh_command(str(key), str(hosts)))


def _is_auth_error(stderr: str) -> bool:
    return any(marker in stderr for marker in _AUTH_ERRORS)


def summarize_git_error(stderr: str, *, has_credential: bool) -> str:
    """Summarize the stderr of Git or ssh in one line."""
    if _HOST_KEY_ERROR in stderr:
        return "the SSH host key has changed. If the change is expected, run `shoal stack deploy --git` again"
    if _is_auth_error(stderr):
        denied = "authentication required"
        if has_credential:
            denied = "authentication failed"
        return f"{denied}. Specify a secret that contains a valid deploy key or token with --git-credential"
    lines = [line.strip() for line in stderr.splitlines()]
    lines = [line for line in lines if line and not line.startswith("warning: ")]
    # The `fatal: ` line has the cause. Other lines are hints.
    fatal = [line.removeprefix("fatal: ") for line in lines if line.startswith("fatal: ")]
    first = (fatal or lines or ["git failed with no error output"])[0]
    return truncate_preserving_urls(escape_control_chars(first), _MAX_MESSAGE_LENGTH)
