// The page that deploys a stack file: it checks the file while the user types, shows the plan, and deploys.
// An existing stack opens with the file that it was deployed from.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isOfSwarm } from "../rights.js";
import { renew } from "../service/rows.js";
import { bytes, count, plain, sentence, series } from "../words.js";
import { pageHeader } from "../ui/layout.js";
import { marksOf, moved } from "./by_hand.js";
import { createConfirmations } from "./confirmations.js";
import { readFiles } from "./dropped.js";
import { createEditor } from "./editor.js";
import { createFormatChoice, isDeployed } from "./format.js";
import { makeKeptFile } from "./kept_files.js";
import { merged, placesIn } from "./merge.js";
import { drawRefusal, drawSteps, scaledSince, summaryOf } from "./plan_view.js";
import { createLogin } from "./login.js";
import { repositoryOf } from "./repository.js";
import { createSince } from "./since.js";
import { betterName, othersOf } from "./stacks.js";
import { createStoredVariables } from "./stored_variables.js";
import { createVariables } from "./variables.js";

/** Milliseconds without a key press before the file is checked. */
const PAUSE = 400;
/** Number of warnings that are shown. */
const TOLD = 3;
const empty = (stack) => ({
  stack,
  text: "",
  opened: "",
  files: new Map(),
  variables: new Map(),
  file: undefined,
  newer: undefined,
  repository: undefined,
  marks: [],
  conflicts: [],
  kept: new Set(),
  isProject: undefined,
});
/**
 * Create the page. Its content stays while the browser shows other pages of the console. Before a reload, the
 * browser asks whether undeployed changes may be lost.
 * `file`: the file that the swarm has stored. `opened`: its text. `marks`: changes by hand since its deploy.
 * `newer`: a file that somebody else has deployed since. `conflicts`: lines that both have changed. `kept`:
 * changes by hand that were put into the text.
 */
let draft = empty("");
/** By the stack that was opened. That of a new stack has an empty key. */
const drafts = new Map();
const isUnsaved = ({ text, opened, hasTypedValues }) =>
  Boolean(text.trim()) && (text !== opened || Boolean(hasTypedValues));
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some(isUnsaved)) event.preventDefault();
});

/** Continue the unsaved draft of a stack, or begin with its stored file. */
function beginDraft(stack) {
  const earlier = [drafts.get(stack), drafts.get("")].find((one) => one?.stack === stack);
  draft = drafts.get(stack);
  if (!draft || !isUnsaved(draft)) draft = { ...empty(stack), files: new Map(earlier?.files) };
  drafts.set(stack, draft);
}

/** Return the marks of a file at their lines in the text. `place`: from placesIn. */
const marksIn = (file, place) =>
  marksOf(file)
    .filter(({ edit }) => !draft.kept.has(JSON.stringify(edit)))
    .map((mark) => ({ ...mark, line: mark.line && ((place[mark.line - 1] ?? -1) + 1 || undefined) }));

export function showDeploying(root, { api, go, model, parameters }) {
  beginDraft(parameters.deploy);
  const name = element("input", {
    value: draft.stack,
    required: true,
    spellcheck: "false",
    autocomplete: "off",
    "aria-label": "Stack name",
    placeholder: "shop",
    oninput: () => change(false),
  });
  const format = createFormatChoice({ api, model, draft, onChange: () => change(true) });
  const editor = createEditor({ label: "Stack file", changed: change });
  const said = element("div", { class: "said" });
  const side = element("section", { class: "planned", "aria-live": "polite" });
  const present = () =>
    Object.fromEntries(othersOf(model.now, draft.stack).map(([kind, names]) => [kind.slice(0, -1), names]));
  const request = () => ({
    stack: draft.stack,
    text: draft.text,
    present: present(),
    files: Object.fromEntries(draft.files),
    variables: Object.fromEntries(draft.variables),
    isProject: format.isProject(),
    ...planning.options(),
  });
  // What the parts have in common. An answer only counts while `question` is the number of the request that
  // it is for.
  const page = {
    api,
    go,
    model,
    editor,
    question: 0,
    ask,
    change,
    drawSince,
    plan: () => planning.plan(),
    isProject: format.isProject,
    tell,
  };
  const stored = (page.stored = createStored(page));
  const planning = createPlanning(page);
  const files = createFiles(page);
  const since = createSince({
    editor,
    keep: stored.keepByHand,
    join: stored.takeIn,
    leave: async () => stored.settle(draft.newer, []),
    pause: stored.pause,
  });
  const variables = createVariables({
    values: draft.variables,
    changed() {
      draft.hasTypedValues = true;
      change(false);
    },
  });
  const storedVariables = createStoredVariables({ api, onChange: () => change(true) });
  const field = element(
    "section",
    {
      ondragover: (event) => {
        event.preventDefault();
        field.classList.add("over");
      },
      ondragleave: () => field.classList.remove("over"),
      ondrop: drop,
    },
    editor.element,
    said,
    variables.element,
    files.element,
    storedVariables.element,
  );
  root.append(
    pageHeader(
      element(
        "h1",
        {},
        parameters.deploy ? ["Edit stack ", element("bdi", {}, plain(parameters.deploy))] : "Deploy stack",
      ),
    ),
    element(
      "div",
      { class: "finder" },
      element("label", {}, "Stack ", name),
      format.field,
      element("button", { type: "button", onclick: () => files.chosen.click() }, "Upload files"),
      files.chosen,
      element(
        "span",
        { class: "soft for-mouse" },
        "or drop the stack file and any files it references below",
      ),
    ),
    format.hint,
    element("div", { class: "deploying" }, field, element("div", {}, since.element, side)),
  );
  let timer;
  editor.text = draft.text;

  function change(pasted) {
    draft.marks = moved(draft.marks, draft.text.split("\n"), editor.text.split("\n"));
    Object.assign(draft, { stack: name.value.trim(), text: editor.text });
    drawSince();
    clearTimeout(timer);
    page.question++;
    timer = setTimeout(() => read(pasted), pasted ? 0 : PAUSE);
  }

  function drawSince() {
    editor.annotate(draft.marks.filter(({ line }) => line));
    since.draw(draft);
  }

  /** Use the answer to the latest request. Answers to earlier ones are dropped. Its `sent` is the request. */
  async function ask(does) {
    clearTimeout(timer); // the check after a pause would replace the plan of the same text
    const mine = ++page.question;
    let sent;
    const answer = await format
      .resolve()
      .then(() => {
        sent = does === "read" ? { ...request(), stack: draft.stack || "stack" } : request();
        return api.post(`/stacks/${does}`, sent);
      })
      .catch(({ message }) => ({ refusal: { text: message } }));
    if (mine !== page.question) return undefined;
    variables.draw(answer.variables ?? {}, !answer.refusal, draft.text, answer.kept);
    storedVariables.draw(draft.stack, answer.stored);
    return { ...answer, sent };
  }

  /** A name with a space cannot be a stack's: offer the nearest one that can. */
  function wrongName() {
    const better = betterName(draft.stack);
    if (better === undefined) return false;
    tell([
      element(
        "p",
        { class: "failed" },
        "Stack names cannot contain spaces or quotes, because they prefix service names.",
      ),
      better &&
        deeds([
          {
            name: `Use ${better}`,
            main: true,
            act: async () => {
              name.value = better;
              change(true);
            },
          },
        ]),
    ]);
    return true;
  }

  async function read(planned) {
    files.draw();
    if (wrongName()) return;
    if (!draft.text.trim()) {
      tell(hint());
      return;
    }
    const answer = await ask("read");
    if (!answer) return;
    if (planned && !answer.refusal && draft.stack) {
      planning.plan();
      return;
    }
    tell(
      answer.refusal
        ? []
        : [
            element(
              "p",
              { class: "soft" },
              draft.stack ? "The file is valid." : "The file is valid. Enter a stack name to continue.",
            ),
            ...warningsOf(answer),
            draft.stack && deeds([{ name: "Preview", main: true, act: planning.plan }]),
          ],
      answer.refusal,
    );
  }

  function tell(parts, refusal) {
    editor.mark(refusal?.line ?? undefined);
    side.replaceChildren(...parts.flat().filter(Boolean));
    said.replaceChildren(
      ...(refusal
        ? [
            drawRefusal(refusal, () => editor.go()),
            refusal.missing && deeds([making(refusal.missing)]),
          ].filter(Boolean)
        : []),
    );
  }

  /** Create a missing external object at its line, and check the file again. */
  function making({ kind, name: missing }) {
    const made = { name: `Create ${missing}`, main: true };
    const again = async (act) => {
      await act();
      change(true);
    };
    if (kind === "network") {
      return {
        ...made,
        act: () =>
          again(() => api.post("/networks/create", { Name: missing, Driver: "overlay", Attachable: true })),
      };
    }
    return {
      ...made,
      ask: () => {
        const asking = makeKeptFile(api, kind, missing);
        return { ...asking, act: () => again(asking.act) };
      },
    };
  }

  function drop(event) {
    field.classList.remove("over");
    if (!event.dataTransfer.files.length) return;
    event.preventDefault();
    files.take(event.dataTransfer.files);
  }

  if (draft.text) {
    change(false);
  } else {
    files.draw();
    tell(hint());
    if (draft.stack) stored.begin();
  }
  (draft.stack ? editor : name).focus();
  return () => {
    stored.end();
    page.question++;
    clearTimeout(timer);
  };
}

/** The part with the stored file: it is opened, and joined with what others have changed since. */
function createStored(page) {
  const { api, editor, model } = page;
  let end = () => {};

  const stored = () => api.get(`/shoal/stacks/${encodeURIComponent(draft.stack)}/file`);

  /** Load the stored file, if the stack exists. */
  async function open(now) {
    if (!now.heard || !isDeployed(now, draft.stack)) return; // news of a stack that was just deployed may still be on its way
    end();
    if (draft.text.trim()) return;
    page.tell([element("p", { class: "soft" }, "Loading stack file…")]);
    const mine = page.question;
    try {
      const [file, repository] = await Promise.all([
        stored(),
        repositoryOf(api, draft.stack).catch(() => undefined),
      ]);
      if (mine !== page.question) return;
      draft.repository = repository;
      fillVariables(file);
      editor.text = file.Text;
      Object.assign(draft, { file, text: file.Text, opened: file.Text, marks: marksOf(file) });
      page.change(true);
    } catch (refused) {
      if (mine === page.question) {
        page.tell([
          element(
            "p",
            { class: "soft" },
            `Paste the stack file to continue. The stored file could not be loaded: ${plain(refused.message)}`,
          ),
        ]);
      }
    }
  }

  /** Values that were typed stay. */
  function fillVariables(file) {
    for (const [variable, value] of Object.entries(file.Variables)) {
      if (value !== null && !draft.variables.has(variable)) draft.variables.set(variable, value);
    }
  }

  /**
   * Look whether the stored file, or what was changed by hand, is another one than when the page was opened.
   */
  async function look() {
    const { file, stack } = draft;
    const found = file?.Name === stack && (await stored());
    if (!found || draft.file !== file || draft.stack !== stack) return;
    if (found.Text !== draft.opened) {
      draft.newer = found;
    } else {
      const before = draft.opened.split("\n");
      const place = placesIn(before, draft.text.split("\n"));
      const isNews =
        JSON.stringify([found.DeployedAt, found.Edits]) !== JSON.stringify([file.DeployedAt, file.Edits]);
      if (isNews) Object.assign(draft, { file: found, newer: undefined, marks: marksIn(found, place) });
    }
    page.drawSince();
  }

  /** Let no commit replace what is deployed here. */
  async function pause() {
    await api.post(path`/shoal/stacks/${draft.stack}/pause`, {});
    draft.repository = await repositoryOf(api, draft.stack);
    page.drawSince();
    if (draft.text.trim()) page.plan();
  }

  /** Go on from a newer stored file. */
  function settle(file, conflicts) {
    Object.assign(draft, { file, opened: file.Text, newer: undefined, conflicts, marks: [] });
    fillVariables(file);
    const place = placesIn(file.Text.split("\n"), draft.text.split("\n"));
    draft.marks = marksIn(file, place);
    page.change(true);
  }

  /** Join the newer file with the typed changes. */
  async function takeIn() {
    const { text, conflicts } = merged(draft.opened, draft.text, draft.newer.Text);
    editor.text = draft.text = text;
    settle(draft.newer, conflicts);
  }

  /** Put changes that were made by hand into the text. */
  async function keepByHand(marks) {
    const { text, refusal } = await api.post("/stacks/keep", {
      stack: draft.stack,
      isProject: page.isProject(),
      text: draft.text,
      edits: marks.map(({ edit }) => edit),
    });
    if (refusal) throw new Error(refusal.text);
    for (const { edit } of marks) draft.kept.add(JSON.stringify(edit));
    const left = draft.marks.filter((mark) => !marks.includes(mark));
    const place = placesIn(draft.text.split("\n"), text.split("\n"));
    draft.marks = left.map((mark) =>
      mark.line ? { ...mark, line: (place[mark.line - 1] ?? mark.line - 1) + 1 } : mark,
    );
    editor.text = draft.text = text;
    page.change(true);
  }

  function begin() {
    end = model.listen(open);
    open(model.now);
  }

  return { begin, end: () => end(), look, pause, settle, takeIn, keepByHand };
}

/** The part with the plan: what a deploy would do, its options, and the button that does it. */
function createPlanning(page) {
  const { api, editor, go, model } = page;
  const prune = element("input", { type: "checkbox", onchange: plan });
  const credentials = element("input", { type: "checkbox" });
  const login = createLogin();
  const keep = element("input", { type: "checkbox", onchange: plan });
  const rollback = element("input", { type: "checkbox" });
  const authorized = () => ({
    registryAuth: credentials.checked || Boolean(login.value()),
    login: login.value(),
  });
  const options = () => ({ prune: prune.checked, keepNumbers: keep.checked, ...authorized() });

  async function plan(notice) {
    const answer = await page.ask("plan");
    if (!answer) return;
    const mine = page.question;
    // This finds the changes made before the plan. The plan's precondition covers those made after it.
    const failure = await page.stored.look().catch((error) => error.status !== 404 && error);
    if (mine !== page.question) return;
    if (failure) {
      page.tell([deeds([{ name: "Preview", main: true, act: plan }])], { text: failure.message });
      return;
    }
    const { steps = [], orphans = [], refusal, sent } = answer;
    const unwanted = orphans.length > 0 || steps.some((step) => step.action === "remove");
    const fewer = scaledSince(steps);
    const numbers = series(
      fewer.map((step) => `${step.specs[0].Mode.Replicated.Replicas} for ${plain(step.name)}`),
    );
    const risk = element("p", { class: "callout" });
    const confirmations = createConfirmations(answer.confirmations, draft.repository);
    const refused = refusal || steps.some((step) => step.action === "refused");
    const changes = steps.some((step) => step.action !== "keep");
    const isReplacing = !draft.opened && isDeployed(model.now, draft.stack);
    const button = deeds([
      {
        name: `${changes ? "Deploy" : "Redeploy"} ${draft.stack}`,
        act: async () => {
          if (mine !== page.question) {
            await plan(
              "The file changed after the preview, so nothing was deployed. Review the updated preview.",
            );
            return;
          }
          if (draft.newer)
            throw new Error(
              "This stack has changed since you opened it. Merge or discard those changes first.",
            );
          confirmations.check();
          await deploy({
            ...sent,
            precondition: answer.precondition,
            confirmations: confirmations.getAccepted(),
          });
        },
      },
    ]);
    page.tell(
      [
        typeof notice === "string" && element("p", { class: "callout", role: "alert" }, notice),
        isReplacing &&
          element(
            "p",
            { class: "callout" },
            plain(`The stack ${draft.stack} already exists. Deploying replaces its file with this one.`),
          ),
        steps.length > 0 &&
          element("h2", {}, refused ? "This file cannot be deployed." : `${summaryOf(steps)}.`),
        unwanted && element("label", {}, prune, " Prune services that are not in the file"),
        (fewer.length > 0 || keep.checked) &&
          element(
            "label",
            {},
            keep,
            keep.checked ? " Keep current replica counts" : ` Keep current replica counts: ${numbers}`,
          ),
        !refused &&
          (isOfSwarm
            ? login.element
            : !sent.isProject &&
              element(
                "label",
                {},
                credentials,
                " Send my registry credentials to nodes (for private images)",
              )),
        !refused &&
          answer.canRollBack &&
          element("label", {}, rollback, " Roll back automatically if the deployment fails"),
        !refused && confirmations.elements,
        !refused && [risk, button],
        ...drawSteps(refused ? steps.filter((step) => step.action === "refused") : steps),
        ...warningsOf(answer),
      ],
      refusal,
    );
    drawDeploy();
    if (refusal?.line) editor.show();

    function drawDeploy() {
      const isSafe =
        !isReplacing &&
        !draft.newer &&
        !draft.marks.length &&
        !answer.sharedVolumes &&
        !confirmations.elements.length &&
        !steps.some((step) => step.stops);
      risk.textContent = (answer.sharedVolumes ?? [])
        .filter((one) => !isConfirmed(answer, one))
        .map((one) => plain(sentence(one)))
        .join(" ");
      risk.hidden = !risk.textContent;
      button.querySelector("button")?.classList.toggle("main", changes && isSafe);
    }
  }

  /** Deploy the plan that was shown. What is typed meanwhile stays as a draft. */
  async function deploy(planned) {
    const own = draft;
    const answer = await api.post("/stacks/deploy", {
      ...planned,
      ...authorized(),
      rollbackOnFailure: rollback.isConnected && rollback.checked,
    });
    if (["plan_stale", "confirmation_required"].includes(answer.refusal?.code)) {
      await plan("The stack changed after the preview, so nothing was deployed. Review the updated preview.");
      return;
    }
    if (answer.refusal) throw new Error(answer.refusal.text);
    Object.assign(own, {
      opened: planned.text,
      hasTypedValues: false,
      isProject: planned.isProject,
      file: undefined,
      newer: undefined,
      conflicts: [],
    });
    go(`/stacks/${encodeURIComponent(planned.stack)}`);
  }

  return { options, plan };
}

/** The part with the files that were chosen or dropped beside the stack file. */
function createFiles(page) {
  const { editor } = page;
  const files = element("div");
  const chosen = element("input", {
    type: "file",
    multiple: true,
    hidden: true,
    onchange: () => take(chosen.files),
  });

  function drawFiles() {
    renew(files, [...draft.files.keys()], () =>
      [...draft.files].map(([file, content]) =>
        element(
          "p",
          { class: "soft dropped" },
          element("bdi", {}, plain(file)),
          `, ${bytes(content.length * 0.75)} `,
          element(
            "button",
            {
              class: "plain",
              type: "button",
              onclick: () => {
                draft.files.delete(file);
                page.change(false);
              },
            },
            "Remove",
          ),
        ),
      ),
    );
  }

  async function take(list) {
    const found = await readFiles(list, Boolean(draft.text.trim()));
    for (const [file, content] of found.others) draft.files.set(file, content);
    if (found.stack) editor.text = found.stack.text;
    page.change(true);
  }

  return { element: files, chosen, draw: drawFiles, take };
}

const hint = () => [
  element(
    "p",
    { class: "soft" },
    "Enter a stack file to preview what will be created, updated and restarted.",
  ),
];

const isConfirmed = ({ confirmations = [] }, warning) => confirmations.some(({ text }) => text === warning);

/** Return the warnings with one entry for all services of an image, and only the first ones of many. */
function warningsOf(answer) {
  const { warnings = [], sharedVolumes = [] } = answer;
  const others = warnings.filter(
    (warning) => !sharedVolumes.includes(warning) && !isConfirmed(answer, warning),
  );
  const lines = [...new Set(others.map((warning) => warning.trim()))].map((warning) =>
    element("p", { class: "soft warning" }, plain(sentence(warning))),
  );
  const more = lines.slice(TOLD);
  return [
    ...lines.slice(0, TOLD),
    more.length &&
      element("details", { class: "soft" }, element("summary", {}, count(more.length, "more warning")), more),
  ];
}
