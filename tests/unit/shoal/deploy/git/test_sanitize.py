"""A sync's messages hide the values of its stored files, but keep the names that their advice needs."""

from shoal.deploy.git.messages import RenderJob
from shoal.deploy.git.sanitize import sanitize_message
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles


def test_values_are_masked_except_for_project_names():
    file = LocalFile(data=b"COMPOSE_PROJECT_NAME=other-shop\nDATABASE=web-shop\nHOST=web-shop.internal\n")
    job = RenderJob(stack="web-shop", commit="", path="", local=LocalFiles(files={".env": file}))
    assert (
        sanitize_message("web-shop_db, -p other-shop, web-shop.internal", job)
        == "web-shop_db, -p other-shop, ${HOST}"
    )
