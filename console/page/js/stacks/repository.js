// Shows the git repository that a stack follows: the commit that runs, why the newest one does not, and what
// to commit to keep what was changed here. Administrators can check it now, and pause it.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";
import { drawLines } from "../service/in_file.js";
import { renew } from "../service/rows.js";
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
        ? "the swarm reads the repository, and builds the " +
          `${builds.length === 1 ? "image" : "images"} of ${series(builds)}`
        : "the swarm reads the repository",
    };
  }
  if (away) return { failed: true, text: `its repository cannot be read: ${away}` };
  return problem ? { failed: true, text: `commit ${id.slice(0, 7)} is not deployed: ${problem}` } : undefined;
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
  place.append(about, buttons, toCommit);

  async function look() {
    const found = await repositoryOf(api, name).catch(() => null);
    if (found === null) return;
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
   * Ask before the stack follows its repository no more. The password for that would be of no use afterwards.
   */
  function leaving() {
    const login = [...model.now.secrets.values()].find(({ Spec: spec }) => spec.Name === loginOf(name));
    const whole = element("input", { type: "checkbox", checked: true });
    return {
      fields: login
        ? [element("label", {}, whole, ` Remove its password, too: secret ${plain(loginOf(name))}`)]
        : [],
      plan: () => ({
        will: `New commits do not change ${plain(name)} any more. What runs goes on.`,
        name: "Stop following it",
      }),
      async act() {
        await api.remove(`${path`/shoal/stacks/${name}/repository`}?keep-credential=true`);
        left = `${name} follows its repository no more.`;
        // Something else may use the secret, and the managers say what.
        if (login && whole.checked) {
          await api.remove(path`/secrets/${login.ID}`).catch(({ message }) => {
            left += ` Its password stays: ${message}`;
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
      name: "Check now",
      title: "Look for a new commit, and deploy it",
      act: () =>
        tell("sync").then(() => "The swarm looks for a new commit. Without one, nothing changes here."),
    },
    paused
      ? { name: "Follow it again", main: true, act: () => tell("unpause") }
      : { name: "Pause", title: "Deploy no new commit until you go on", act: () => tell("pause") },
    { name: "Stop following it", apart: true, ask: leaving },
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
    element("h2", {}, "To commit"),
    element(
      "p",
      { class: "soft" },
      "This was changed here, and the next commit undoes it unless ",
      element("bdi", {}, plain(file)),
      " says:",
    ),
    drawLines(lines, Infinity),
    deeds([fresh && copy("Copy the lines", fresh), copy("Copy as a patch", patch)], true),
    element(
      "details",
      { class: "soft" },
      element("summary", {}, "The patch, for git apply"),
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
      "It follows ",
      place,
      ", which is paused: what you deploy stays until that goes on.",
    );
  }
  return element(
    "div",
    { class: "newer" },
    element(
      "p",
      {},
      element("b", {}, "The next commit replaces what you deploy here."),
      " This stack follows ",
      place,
      ": change the file there, or pause that.",
    ),
    deeds([{ name: "Pause", act: pause }], isAdmin),
  );
}

function drawn({ URL, Ref, Runs, Refused, Problem, Away, PausedBy }) {
  const commit = ({ ID }) => element("code", { title: ID }, ID.slice(0, 7));
  const place = element("bdi", {}, plain(`${URL}${Ref && ` (${Ref})`}`));
  const runs = Runs.ID
    ? ["Runs commit ", commit(Runs), " of ", place, ": ", element("bdi", {}, plain(Runs.Subject ?? "")), "."]
    : ["Follows ", place, "."];
  return [
    element("p", { class: "soft" }, runs, PausedBy && ` Paused by ${plain(PausedBy)}.`),
    Problem &&
      element("p", { class: "failed" }, "Commit ", commit(Refused), " is not deployed: ", plain(Problem)),
    Away && element("p", { class: "failed" }, "Its repository cannot be read: ", plain(Away)),
  ].filter(Boolean);
}
