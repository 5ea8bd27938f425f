// Reads what somebody has typed or copied as the address of a repository. Pure.

/**
 * How the pages of GitHub, GitLab, Forgejo and others name a branch and a file or folder below the
 * repository's address: /tree/main/shop, /-/blob/main/compose.yaml, /src/branch/main/shop.
 */
const BELOW = /^(https?:\/\/[^/]+\/.+?)(?:\/-)?\/(?:tree|blob|src\/branch|src\/tag)\/([^/]+)(?:\/(.+))?$/;
const FILE = /\.ya?ml$/;

/**
 * Return {url, ref, path} for an address as people copy it: of a page, behind `git clone`, or as
 * URL#BRANCH:FILE.
 */
export function placeIn(typed) {
  const text = typed
    .trim()
    .replace(/^git clone\s+/, "")
    .replace(/\/+$/, "");
  const [whole, named = ""] = text.split(/#(.*)/s);
  const [branch, file = ""] = named.split(/:(.*)/s);
  const url = /^[\w.-]+\.[a-z]+\/./i.test(whole) ? `https://${whole}` : whole;
  const [, repository = url, ref = branch, below = ""] = url.match(BELOW) ?? [];
  const folder = below && !FILE.test(below) ? `${below}/compose.yaml` : below;
  return { url: repository, ref, path: file || folder };
}

/**
 * Return the name of the stack, as `shoal up --git` chooses it: that of the file's folder, or of the
 * repository.
 */
export function nameIn({ url, path }) {
  const folder = path
    .split("/")
    .slice(0, -1)
    .findLast((part) => part && part !== ".");
  const last = url
    .replace(/\/$/, "")
    .replace(/\.git$/, "")
    .split(/[/:]/)
    .at(-1);
  return (folder || last)
    .toLowerCase()
    .replace(/[^a-z0-9_-]/g, "")
    .replace(/^[_-]+/, "");
}
