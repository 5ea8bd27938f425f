// Finds changes that were made by hand since a stack was deployed from its file, and their lines in the file.
// Pure.

import { readingOf } from "../service/differences.js";
import { series } from "../words.js";

/** The words for keys of a stack file. `*` stands for a name. Other keys are shown as they are. */
const WORDS = {
  "deploy.replicas": "replicas",
  "environment.*": "environment variable *",
  "labels.*": "container label *",
  "deploy.labels.*": "label *",
  volumes: "mount",
  ports: "port",
  secrets: "secret",
  configs: "config",
  "networks.*": "network *",
  "deploy.resources.limits.cpus": "CPU limit",
  "deploy.resources.limits.memory": "memory limit",
  "deploy.resources.reservations.cpus": "CPU reservation",
  "deploy.resources.reservations.memory": "memory reservation",
  "deploy.placement.constraints": "placement constraints",
  entrypoint: "entrypoint",
  "x-shoal.web": "domain",
};

function wordOf(keys) {
  const name = keys.at(-1);
  const found = WORDS[keys.join(".")] ?? WORDS[[...keys.slice(0, -1), "*"].join(".")];
  return (
    found?.replace("*", () => name) ??
    keys
      .filter((key) => !["deploy", "x-shoal"].includes(key))
      .join(" ")
      .replaceAll("_", " ")
  );
}

/** Return a value of a stack file in a few words. */
export function valueText(value) {
  if (value === null || value === undefined) return "";
  if (typeof value !== "object") return String(value);
  if (Array.isArray(value)) return value.map(valueText).join(", ");
  const { source, target, published, ...rest } = value;
  if (published && target) return `${published}:${target}`;
  if (target) return [source, target].filter(Boolean).join(":");
  return (
    source ??
    Object.entries(rest)
      .map(([key, one]) => `${key}: ${valueText(one)}`)
      .join(", ")
  );
}

/**
 * Return [{line, service, says, hint, keep, edit}]. `line` is undefined for something that the file does not
 * have.
 * `keep`: the text of the button that puts the change into the file by `edit`. `file`: from the API.
 */
export function marksOf({ Name: stack = "", Differences: differences, Edits: edits }) {
  const marks = edits
    ? [...edits.map(markOf), ...differences.filter((one) => !one.HasKey).map(withoutKey)]
    : differences.map(withoutKey);
  return marks
    .map((mark) => ({ ...mark, service: mark.service.replace(`${stack}_`, "") }))
    .sort((one, other) => (one.line ?? Infinity) - (other.line ?? Infinity) || 0);
}

function markOf(edit) {
  const { Service: service, Keys: keys, Line, Before: before, After: after } = edit;
  const line = Line ?? undefined;
  const mark = { service, line, edit };
  if (!keys.length) {
    return after === null
      ? {
          ...mark,
          says: "was removed since the deployment; deploying will recreate it",
          hint: "removed",
          keep: "Remove from file",
        }
      : { ...mark, says: "was added manually", keep: "Add to file" };
  }
  const what = wordOf(keys);
  const lists = [before, after].every((one) => one === null || Array.isArray(one));
  if (!lists) {
    return {
      ...mark,
      says: `${what}: ${valueText(before) || "not set"} → ${valueText(after) || "not set"}`,
      hint:
        before === null
          ? `${what} manually set to ${valueText(after)}`
          : `live value: ${valueText(after) || "not set"}`,
      keep: `Keep ${valueText(after) || "unset"}`,
    };
  }
  const has = (list, one) => (list ?? []).some((other) => JSON.stringify(other) === JSON.stringify(one));
  const added = (after ?? []).filter((one) => !has(before, one)).map(valueText);
  const gone = (before ?? []).filter((one) => !has(after, one)).map(valueText);
  const says = [
    added.length && `${what} ${series(added)} was added`,
    gone.length && `${what} ${series(gone)} was removed`,
  ]
    .filter(Boolean)
    .join("; ");
  return {
    ...mark,
    says,
    hint: `${says} manually`,
    keep: added.length ? `Keep ${series(added)}` : "Remove from file",
  };
}

/**
 * Return the mark for a change that cannot be put into the file: stack files have no key for it, or the
 * daemon is older.
 */
function withoutKey({
  Service: service,
  Line: line,
  Change: change,
  Path: path,
  Before: before,
  After: after,
  HasKey: hasKey,
}) {
  if (change === "removed") {
    return {
      service,
      line: line ?? undefined,
      says: "was removed since the deployment; deploying will recreate it",
      hint: "removed",
    };
  }
  if (change === "added") return { service, says: "was added manually" };
  const [what, was, is] = readingOf(path, before, after);
  const isHidden = after === "(hidden)";
  const why = hasKey !== false ? "" : isHidden ? " (set by a variable)" : " (not supported in stack files)";
  return {
    service,
    line: line ?? undefined,
    says: `${what}: ${was || "not set"} → ${is || "not set"}${why}`,
    hint: `live value: ${is || "not set"}`,
  };
}

/** Return the marks after an edit of the text. They move with their lines. A changed line loses its mark. */
export function moved(marks, before, after) {
  let first = 0;
  let last = 0;
  while (first < Math.min(before.length, after.length) && before[first] === after[first]) first++;
  while (
    last < Math.min(before.length, after.length) - first &&
    before.at(-1 - last) === after.at(-1 - last)
  ) {
    last++;
  }
  return marks.flatMap((mark) => {
    if (!mark.line || mark.line <= first) return mark;
    return mark.line > before.length - last
      ? { ...mark, line: mark.line + after.length - before.length }
      : [];
  });
}
