// Writes a change of a service into the file of its stack, too. The question before the change has the lines
// that the file will say, and a box to leave the file alone.

import { path } from "../api.js";
import { element } from "../dom.js";
import { count, plain, sentence, series } from "../words.js";

const STACK = "com.docker.stack.namespace";
/** Milliseconds without a key press before the managers are asked. */
const PAUSE = 250;
/** Changed lines that are shown. */
const MOST = 8;
/** Letters of a line that are repeated in a sentence. */
const LONGEST = 80;

/** Return what the file says now, in a sentence. `answer`: from the API. Pure. */
export function saidOf({
  Stack: stack,
  Lines: lines = [],
  Problem: problem,
  Repository: repository,
  Written: isWritten,
}) {
  if (problem) return `The stack file for ${plain(stack)} was not updated: ${plain(problem)}.`;
  if (repository && lines.length) {
    const where = "See the stack page for the lines to commit";
    return `This change is not in the repository for ${plain(stack)}. ${where}.`;
  }
  if (!isWritten) return "";
  const [{ Line: first, Before: before, After: after }] = lines;
  if (lines.length > 1) {
    return (
      `Updated lines ${series([...new Set(lines.map(({ Line }) => Line))].map(String))} of the ` +
      `stack file for ${plain(stack)}.`
    );
  }
  if ((after ?? before).trim().length > LONGEST) {
    return `Updated line ${first} of the stack file for ${plain(stack)}.`;
  }
  return after === null
    ? `Removed "${plain(before.trim())}" from the stack file for ${plain(stack)}.`
    : `Updated line ${first} of the stack file for ${plain(stack)} to "${plain(after.trim())}".`;
}

/** Return the changed lines of a file as elements, with their numbers. */
export function drawLines(lines, most = MOST) {
  const texts = lines.flatMap(({ Before, After }) => [Before, After]).filter((text) => text?.trim());
  const margin = Math.min(...texts.map((text) => text.search(/\S/)));
  const row = ({ Line: line, Before: before, After: after }) =>
    element(
      "div",
      {},
      element("span", { class: "soft" }, line),
      element(
        "code",
        {},
        " ".repeat(Math.max(0, (after ?? before).search(/\S/) - margin)),
        before !== null && [element("s", {}, plain(before.trim())), " "],
        after !== null && plain(after.trim()),
      ),
    );
  return element(
    "div",
    { class: "file-lines" },
    lines.slice(0, most).map(row),
    lines.length > most &&
      element("div", { class: "soft" }, `and ${count(lines.length - most, "more line")}`),
  );
}

/**
 * Return {field, propose(change, make), write(service)}. `propose`: shows what the file would say after a
 * change of the service, {Spec, headers}; `make()` returns that, if it takes longer. Without a change,
 * nothing is shown. `write`: puts what was changed since `service` was read into the file, and returns it in
 * a sentence.
 */
export function createInFile({ api, id }) {
  const leave = element("input", { type: "checkbox" });
  const field = element("div", { class: "in-file", hidden: true });
  let asked;
  let timer;

  function propose(change, make = () => change) {
    const wanted = JSON.stringify(change);
    // Forms call this at each key press, also if the change stays the same.
    if (wanted === asked) return;
    asked = wanted;
    clearTimeout(timer);
    if (!change) {
      draw({});
      return;
    }
    timer = setTimeout(async () => {
      const found = await ask(make).catch(() => ({}));
      if (wanted === asked) draw(found);
    }, PAUSE);
  }

  async function ask(make) {
    const { Spec: spec, headers } = await make();
    return spec?.Labels?.[STACK] ? api.post(path`/shoal/services/${id}/file`, spec, headers) : {};
  }

  function draw({ Stack: stack, Lines: lines = [], Problem: problem, Repository: repository }) {
    const file = element(
      "a",
      { href: path`/stacks/${stack ?? ""}` },
      "The stack file for ",
      element("bdi", {}, plain(stack ?? "")),
    );
    field.hidden = !lines.length && !problem;
    if (problem) {
      field.replaceChildren(
        file,
        ` cannot be updated, so the next deployment will revert this change. ${sentence(plain(problem))}`,
      );
      return;
    }
    field.replaceChildren(
      file,
      repository
        ? " is synced from Git. The next commit will revert this change unless it includes:"
        : " will be updated:",
      drawLines(lines),
      ...(repository ? [] : [element("label", {}, leave, " Do not update the stack file")]),
    );
  }

  /** A quick user confirms before it is shown what the file will say. It is written all the same. */
  async function write({ Spec: spec, Version: version }) {
    const stack = spec.Labels?.[STACK];
    if (!stack || leave.checked) return "";
    // The service is changed already, so a refusal only concerns its file.
    const found = await api
      .post(`${path`/shoal/services/${id}/file`}?since=${version.Index}`)
      .catch(({ status, message }) => (status === 404 ? {} : { Stack: stack, Problem: message }));
    return saidOf(found);
  }

  return { field, propose, write };
}
