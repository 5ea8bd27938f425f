// Shows the git repository that a stack follows: the commit that runs, why the newest one does not, and what
// to commit to keep what was changed here. Administrators can check it now, and pause it.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";
import { drawLines } from "../service/in_file.js";
import { renew } from "../service/rows.js";
import { card } from "../ui/layout.js";
import { plain, series } from "../words.js";
import { LABEL } from "./stacks.js";

/** Milliseconds between two requests, as no event reports commits. */
const EVERY = 5000;

/** Return what the managers say of the stack's repository; undefined without one. */
export const repositoryOf = async (api, name) =>
  (await api.get("/shoal/stacks")).find((one) => one.Name === name)?.Repository;

/** Return the name of the secret in which the console keeps the password or key for a stack's repository. */
export const loginOf = (stack) => `${stack}_repository`;

/**
 * Return what happens before the services of a commit are there: {text, failed}; undefined once it runs.
 * Pure.
 */
export function stateOf(
  { Looking: isLooking, Away: away, Problem: problem, Refused: { ID: id = "" } = {} } = {},
  builds = [],
) {
  if (isLooking) {
    return {
      text: builds.length
        ? "fetching the repository and building " +
          `${builds.length === 1 ? "the image" : "images"} for ${series(builds)}`
        : "fetching the repository",
    };
  }
  if (away) return { failed: true, text: `cannot fetch the repository: ${away}` };
  return problem ? { failed: true, text: `cannot deploy commit ${id.slice(0, 7)}: ${problem}` } : undefined;
}

/**
 * Show the repository in `place`, or nothing for a stack without one. `told(has)`: called when that is known.
 * Returns the function that ends the updates.
 */
export function showRepository(place, api, name, model, told) {
  const about = element("div");
  const buttons = element("div");
  const toCommit = element("div", { class: "to-commit" });
  let of;
  let left = "";
  place.hidden = true;
  place.append(card("Git repository", about, buttons, toCommit));

  async function look() {
    const found = await repositoryOf(api, name).catch(() => null);
    if (found === null) return;
    place.hidden = !found && !left;
    renew(about, found ?? left, () =>
      found ? drawn(found) : left !== "" && element("p", { class: "soft", role: "status" }, plain(left)),
    );
    renew(
      buttons,
      [Boolean(found), found?.PausedBy],
      () => found && deeds(actsOf(api, name, found, look, leaving), isAdmin),
    );
    told(Boolean(found));
    if (found?.Runs.ID) {
      await lookWhatToCommit(found);
      return;
    }
    of = undefined;
    renew(toCommit, null, () => []);
  }

  /**
   * Ask before the stack was disconnected from its repository. The password for that would be of no use afterwards.
   */
  function leaving() {
    const login = [...model.now.secrets.values()].find(({ Spec: spec }) => spec.Name === loginOf(name));
    const whole = element("input", { type: "checkbox", checked: true });
    return {
      fields: login
        ? [
            element(
              "label",
              {},
              whole,
              ` Also remove the repository credentials (secret ${plain(loginOf(name))})`,
            ),
          ]
        : [],
      plan: () => ({
        will: `New commits will no longer be deployed to ${plain(name)}. Running services are not affected.`,
        name: "Disconnect",
      }),
      async act() {
        await api.remove(`${path`/shoal/stacks/${name}/repository`}?keep-credential=true`);
        left = `${name} was disconnected from its repository.`;
        // Something else may use the secret, and the managers say what.
        if (login && whole.checked) {
          await api.remove(path`/secrets/${login.ID}`).catch(({ message }) => {
            left += ` Cannot remove the repository credentials: ${message}`;
          });
        }
        await look();
      },
    };
  }

  /** Show what the file in the repository would have to say to keep what was changed here. */
  async function lookWhatToCommit({ Runs: runs }) {
    const services = [...model.now.services.values()].filter(
      ({ Spec: spec }) => spec.Labels?.[LABEL] === name,
    );
    const now = JSON.stringify([runs, services.map(({ Spec, Shoal }) => [Spec, Shoal])]);
    // For a large stack the managers need a while, so they are only asked after a change.
    if (now === of) return;
    const {
      Path: file,
      Lines: lines,
      Patch: patch,
    } = await api.get(path`/shoal/stacks/${name}/file`).catch(() => ({}));
    of = now;
    renew(toCommit, patch ?? null, () => (patch ? drawToCommit(file, lines, patch) : []));
  }

  look();
  const timer = setInterval(look, EVERY);
  return () => clearInterval(timer);
}

/** `leaving()`: the form for the end of all that. */
function actsOf(api, name, { PausedBy: paused }, look, leaving) {
  const tell = (does) => api.post(`${path`/shoal/stacks/${name}`}/${does}`, {}).then(look);
  return [
    {
      name: "Sync now",
      title: "Check for a new commit and deploy it",
      act: () => tell("sync").then(() => "Sync requested. If there is a new commit, it will be deployed."),
    },
    paused
      ? { name: "Resume sync", main: true, act: () => tell("unpause") }
      : {
          name: "Pause sync",
          title: "Stop deploying new commits until sync is resumed",
          act: () => tell("pause"),
        },
    { name: "Disconnect repository", danger: true, ask: leaving },
  ];
}

/** Return the lines to commit, as text and as a patch. */
function drawToCommit(file, lines, patch) {
  const copy = (label, text) => ({
    name: label,
    act: async () => {
      await navigator.clipboard.writeText(text);
      return "Copied.";
    },
  });
  const fresh = lines.flatMap(({ After: after }) => after ?? []).join("\n");
  return [
    element("h2", {}, "Uncommitted changes"),
    element(
      "p",
      { class: "soft" },
      "The next commit will revert these changes unless you add them to ",
      element("bdi", {}, plain(file)),
      ":",
    ),
    drawLines(lines, Infinity),
    deeds([fresh && copy("Copy lines", fresh), copy("Copy as patch", patch)], true),
    element(
      "details",
      { class: "soft" },
      element("summary", {}, "Patch for git apply"),
      element("pre", {}, patch.split("\n").map(plain).join("\n")),
    ),
  ];
}

/**
 * Return the warning for whoever changes the file here: the next commit goes first. `pause()`: stops that.
 */
export function drawFollowing({ URL, PausedBy: paused }, pause) {
  const place = element("bdi", {}, plain(URL));
  if (paused) {
    return element(
      "p",
      { class: "soft" },
      "Sync from ",
      place,
      " is paused. Changes deployed here last until sync is resumed.",
    );
  }
  return element(
    "div",
    { class: "newer" },
    element(
      "p",
      {},
      element("b", {}, "The next commit will overwrite changes deployed here."),
      " This stack syncs from ",
      place,
      ". Edit the file in the repository, or pause sync.",
    ),
    deeds([{ name: "Pause sync", act: pause }], isAdmin),
  );
}

function drawn({ URL, Ref, Runs, Refused, Problem, Away, PausedBy }) {
  const commit = ({ ID }) => element("code", { title: ID }, ID.slice(0, 7));
  const place = element("bdi", {}, plain(`${URL}${Ref && ` (${Ref})`}`));
  const runs = Runs.ID
    ? [
        "Deployed commit ",
        commit(Runs),
        " from ",
        place,
        ": ",
        element("bdi", {}, plain(Runs.Subject ?? "")),
        ".",
      ]
    : ["Syncs from ", place, "."];
  return [
    element("p", { class: "soft" }, runs, PausedBy && ` Sync paused by ${plain(PausedBy)}.`),
    Problem &&
      element("p", { class: "failed" }, "Cannot deploy commit ", commit(Refused), ": ", plain(Problem)),
    Away && element("p", { class: "failed" }, "Cannot fetch the repository: ", plain(Away)),
  ].filter(Boolean);
}
