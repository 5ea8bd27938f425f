// Describes stack revisions, their outcomes and their differences.

import { element } from "../dom.js";
import { badge } from "../ui/badge.js";
import { few, plain } from "../words.js";

/** @typedef {import("../ui/badge.js").Tone} Tone */
/** @typedef {typeof import("../api.js")} Api */

/**
 * An entry of a stack's history.
 * @typedef {object} Revision
 * @property {number} Revision
 * @property {string} State
 * @property {string} [Code]
 * @property {string} Message
 * @property {string} Author
 * @property {string} Source
 * @property {string} Commit
 * @property {string} CommitSubject
 * @property {boolean | null} [IsDirty] True if the checkout had uncommitted changes.
 * @property {string} [User] The user on the client's computer. Unlike `Author`, it is not authenticated.
 * @property {string} [Outcome]
 * @property {string} CreatedAt
 * @property {number} RolledBackTo The revision that this one restores, or 0.
 * @property {string} [HoldReason] Set while the failed release is held.
 * @property {number} RolledBackBy The revision that abandoned this one, or 0.
 * @property {{Revision: number, Message: string} | null} RollbackCause Set for an automatic rollback.
 * @property {boolean} IsCurrent
 * @property {boolean} [IsForRun] True if `project run` made it. A rollback doesn't count it.
 * @property {{Created: string[], Updated: string[], Removed: string[]}} Summary
 */

/**
 * @typedef {{Path: string, Before: string, After: string, BeforeCommit?: string, AfterCommit?: string}} Change
 */
/** @typedef {{Kind: string, Name: string, Action: string, Restarts: boolean, Changes: Change[]}} Step */

/** @type {Record<string, [Tone, string]>} In sort order, the worst first. */
export const OUTCOMES = {
  failed: ["danger", "Failed"],
  running: ["info", "Deploying"],
  superseded: ["neutral", "Superseded"],
  successful: ["success", "Successful"],
};

/** @type {Record<string, string>} */
const SOURCES = {
  api: "API",
  cli: "CLI",
  console: "Console",
  docker: "Docker CLI",
  git: "Git",
  rollback: "Rollback",
  drift: "Manual changes",
};

/** @type {[string, string][]} Prefixes of spec paths and their replacements. The first match applies. */
const FIELD_NAMES = [
  ["TaskTemplate.ContainerSpec.Image", "image"],
  ["TaskTemplate.ContainerSpec.Env.", "environment variable "],
  ["TaskTemplate.ContainerSpec.Labels.", "container label "],
  ["TaskTemplate.ContainerSpec.", ""],
  ["TaskTemplate.", ""],
  ["Mode.Replicated.Replicas", "replicas"],
  ["Labels.", "label "],
];
/** Labels that only follow from other changes. */
const INTERNAL_PATHS = ["Labels.com.docker.stack.image", "Labels.shoal.run-for"];

/** @type {Record<string, string>} */
const PARTICIPLES = { create: "created", update: "updated", remove: "removed" };

/**
 * @param {Revision} revision
 * @param {boolean} isDegraded Whether one of its services has a problem now.
 */
export function outcomeBadge(
  { State: state, Code: code = "", RollbackCause: cause, HoldReason },
  isDegraded,
) {
  if (HoldReason) return badge("danger", "Held");
  const hasErrors = ["requests_failing", "site_down", "paths_failing"].includes(code);
  if (state === "successful" && (isDegraded || hasErrors)) return badge("warning", "Degraded");
  // An automatic rollback that succeeds still means that the user's deployment did not.
  if (cause && state === "successful") return badge("warning", "Rolled back");
  const [tone, text] = OUTCOMES[state] ?? ["neutral", state];
  return badge(tone, text);
}

/** @param {Revision} revision */
export const describeSource = ({ Source: source, RollbackCause: cause }) =>
  cause ? "Automatic rollback" : (SOURCES[source] ?? source);

/**
 * Return a line with the revision's commit, or nothing if it has none.
 * @param {Revision} revision
 */
export const commitLine = ({ Commit: commit, CommitSubject: subject, IsDirty: isDirty }) =>
  Boolean(commit) &&
  element(
    "div",
    { class: "commit" },
    element("code", { title: plain(commit) }, plain(commit.slice(0, 7))),
    " ",
    element("bdi", {}, plain(subject)),
    isDirty && [" ", badge("warning", "Uncommitted changes")],
  );

/**
 * Return what a revision changed, such as "Updated web and api. Removed cache."
 * @param {string} stack
 * @param {Revision} revision
 */
export function summarize(stack, { Summary: summary, RolledBackTo: target }) {
  /** @param {string} name */
  const shorten = (name) => (name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name);
  const changes = Object.entries(summary)
    .filter(([, names]) => names.length)
    .map(([verb, names]) => `${verb} ${few(names.map(shorten), 4)}.`);
  return [...(target ? [`Restored revision ${target}.`] : []), ...changes].join(" ") || "No service changes.";
}

/**
 * Return why a deployment failed or was rolled back, or an empty string.
 * @param {Revision} revision
 */
export function describeFailure({ State: state, Message: message, RollbackCause: cause }) {
  if (state === "failed" && message) return message;
  return cause ? `Revision ${cause.Revision} failed: ${cause.Message}` : "";
}

/**
 * Return a value with a short digest. A built image has its commit instead.
 * @param {string} value
 * @param {string} [commit]
 */
const formatValue = (value, commit) =>
  commit ? `${value.split("@")[0]} (${commit})` : value.replace(/(@sha256:[0-9a-f]{12})[0-9a-f]{52}$/, "$1");

/** @param {Change} change */
export function describeChange({ Path: path, Before: before, After: after, BeforeCommit, AfterCommit }) {
  const [prefix, replacement] = FIELD_NAMES.find(([start]) => path.startsWith(start)) ?? ["", ""];
  const name = replacement + path.slice(prefix.length);
  const [from, to] = [formatValue(before, BeforeCommit), formatValue(after, AfterCommit)];
  if (!before) return `${name}: ${to} (added)`;
  if (!after) return `${name}: ${from} (removed)`;
  return before === after || path === "mounted files" ? `${name}: changed` : `${name}: ${from} → ${to}`;
}

/**
 * Convert the steps of a diff or a rollback to the format of `drawSteps`.
 * @param {Step[]} steps
 * @param {{isPreview: boolean}} options A preview uses the future tense.
 */
export const toPlanSteps = (steps, { isPreview }) =>
  steps.map(({ Kind: kind, Name: name, Action: action, Restarts: restarts, Changes: changes }) => ({
    kind: kind === "file" ? "stack file" : kind,
    name,
    action,
    effect: isPreview
      ? `will be ${PARTICIPLES[action]}${restarts ? " (restarts its tasks)" : ""}`
      : `${PARTICIPLES[action]}${restarts ? " (tasks restarted)" : ""}`,
    changes: changes.filter(({ Path: path }) => !INTERNAL_PATHS.includes(path)).map(describeChange),
  }));
