"""A sync gets the files of a clone, and rejects those that a filter would have replaced if they are used."""

import os
from contextlib import closing

import pytest

from shoal.client.errors import CliError
from shoal.deploy.git.checkout import extract_commit
from shoal.deploy.git.files import RepositoryFiles
from shoal.deploy.git.messages import RenderJob
from shoal.deploy.git.missing_content import check_missing_content, find_missing_content
from shoal.deploy.git.project import list_builds, parse_commit_project, restore_project
from testkit.git_server import LFS_POINTER, Repository


@pytest.fixture
def repository(tmp_path, monkeypatch):
    repository = Repository(tmp_path)
    (repository.tree / "media").mkdir()
    (repository.tree / "link").symlink_to("media")
    monkeypatch.chdir(repository.bare)
    return repository


def describe_tree(root):
    return {
        str(path.relative_to(root)): (
            path.is_symlink(),
            os.access(path, os.X_OK),
            path.is_file() and path.read_bytes(),
        )
        for path in root.rglob("*")
        if ".git" not in path.parts
    }


def test_files_match_a_clone(repository, tmp_path):
    names = ("ignored", "subst", "id", "a.bat", "media/a.bat", "media/b.bat", "media/é c", "media/hidden")
    files = dict.fromkeys(names, "$Format:%H$ $Id$\nline\n")
    files[".gitattributes"] = (
        "ignored export-ignore\nsubst export-subst\nid ident\n*.bat text eol=crlf\nwide working-tree-encoding=UTF-16LE\n"
    )
    files["media/.gitattributes"] = "a.bat eol=lf\né* eol=crlf\nhidden export-ignore\n"
    (repository.tree / "wide").write_text("wide\n", encoding="utf-16-le")
    (repository.tree / "script").touch(0o755)
    (repository.tree / "media" / "up").symlink_to("../a.bat")
    commit, clone = repository.push("First", **files), tmp_path / "clone"
    repository.git("clone", str(repository.bare), str(clone))
    extract_commit(commit, str(tmp_path / "files"))
    assert describe_tree(tmp_path / "files") == describe_tree(clone)
    with closing(RepositoryFiles(RenderJob(stack="shop", commit=commit, path=""))) as reader:
        for name in (*names, "wide", "link/a.bat", "link/up"):
            assert reader.read(f"/{name}") == (clone / name).read_bytes(), name


def test_filters_of_the_manager_are_not_run(repository, tmp_path, monkeypatch):
    commit = repository.push("First", __gitattributes="a filter=upper", a="text")
    (tmp_path / "config").write_text('[filter "upper"]\nsmudge = tr a-z A-Z\n')
    monkeypatch.setenv("GIT_CONFIG_SYSTEM", str(tmp_path / "config"))
    extract_commit(commit, str(tmp_path / "files"))
    assert (tmp_path / "files" / "a").read_text() == "text"


def is_rejected(repository, keys, content=LFS_POINTER, top="", **files):
    text = f"services: {{web: {{image: a, {keys}}}}}\n{top}"
    commit = repository.push("First", compose__yaml=text, **files, **{"media/a.png": content})
    with closing(RepositoryFiles(RenderJob(stack="shop", commit=commit, path=""))) as reader:
        job, root = RenderJob(stack="shop", commit=commit, path="compose.yaml"), os.path.realpath("files")
        reader.extract(root)
        project = restore_project(parse_commit_project(job, reader))
        try:
            check_missing_content(project, list_builds(project), root, find_missing_content(reader, root))
        except CliError as error:
            if "media/a.png" not in error.message:
                raise
            return True
    return False


@pytest.mark.parametrize(
    ("content", "attribute", "expected"),
    [
        (LFS_POINTER, "", True),
        ("\0GITCRYPT\0data", "", True),
        ("U2FsdGVkX1data", "filter=crypt", True),
        ("/annex/objects/key", "filter=annex", True),
        ("U2FsdGVkX1data", "", False),
        ("notebook", "filter=nbstripout", False),
    ],
)
def test_only_placeholders_are_rejected(repository, content, attribute, expected):
    assert (
        is_rejected(repository, "volumes: ['.:/a']", content, __gitattributes=f"*.png {attribute}")
        == expected
    )


@pytest.mark.parametrize(
    ("source", "excluded", "expected"),
    [
        ("./media/a.png", "b", True),
        ("./link", "b", True),
        ("./media", "media/*.png", False),
        ("./other", "b", False),
    ],
)
def test_mounted_pointer_is_rejected(repository, source, excluded, expected):
    assert (
        is_rejected(repository, f"volumes: ['{source}:/a']", top=f"x-shoal: {{exclude: [{excluded}]}}")
        == expected
    )


@pytest.mark.parametrize(
    ("instructions", "options", "expected"),
    [
        ("COPY . /a", "", True),
        ("COPY link/*.png /a/", "", True),
        ("COPY media/*.css /a/", "", False),
        ("COPY */*/package.json /a/", "", False),
        ("COPY --parents **/*.png /a/", "", True),
        ("COPY --parents **/*.json /a/", "", False),
        ("COPY --exclude=*.png media /a/", "", False),
        ("ARG APP=src\nCOPY $APP /a", "", False),
        ("ARG APP=src\nCOPY $APP /a", "args: {APP: media}", True),
        ("COPY ${UNKNOWN}.png /a", "", True),
        ("COPY . /a\nFROM b", "", False),
        ("COPY . /a\nFROM b", "target: first", True),
        ("ONBUILD COPY . /a\nFROM first", "", True),
        ("COPY . /a\nFROM b\nCOPY --from=0 /a /a", "", True),
        ("COPY --from=more a.png /a", "additional_contexts: {more: ./media}", True),
        ("COPY --from=more b.css /a", "additional_contexts: {more: ./media}", False),
    ],
)
def test_copied_pointer_is_rejected(repository, instructions, options, expected):
    dockerfile = f"FROM a AS first\n{instructions}\n"
    assert is_rejected(repository, f"build: {{context: ., {options}}}", Dockerfile=dockerfile) == expected


@pytest.mark.parametrize(("patterns", "expected"), [("media\n!**/*.css", False), ("media\n!**/*.png", True)])
def test_ignored_pointer_is_accepted(repository, patterns, expected):
    assert (
        is_rejected(repository, "build: .", Dockerfile="FROM a\nCOPY . /a", __dockerignore=patterns)
        == expected
    )
