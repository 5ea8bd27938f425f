// The settings of a service, line by line. Lines are edited in place, and several changes are one update.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createValueArea } from "../forms/verbatim.js";
import { mayDeploy } from "../rights.js";
import { count, few, plain, sentence, shortened } from "../words.js";
import { paceOf } from "./acts.js";
import { checkChange } from "./check.js";
import { differences, facts, summary, whole as comparable, wordOf } from "./differences.js";
import { hasAll, wordsOf } from "./find.js";
import { createLookup, pinned } from "./images.js";
import { createInFile } from "./in_file.js";
import { renew } from "./rows.js";
import { looksSecret } from "./secrecy.js";
import { card } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Milliseconds without a key press before the effect of a change is shown. */
const PAUSE = 250;
/** The most common options, each with an example of its value. */
const COMMON = {
  env: "debug",
  mount: "type=volume,source=data,target=/data",
  secret: "db_password",
  config: "source=routes,target=/etc/routes.conf",
  network: "back",
  publish: "8080:80",
  constraint: "node.labels.disk==ssd",
  args: "nginx -g 'daemon off;'",
  "limit-memory": "512m",
  "limit-cpu": "0.5",
  web: "80",
  "health-cmd": "curl -f localhost",
  label: "shop",
};
/** What the two fields of an option are for, if "name" does not say it. */
const FIELDS = { web: ["notes.example.org", "Container port, such as 80"] };
const NAMED_OBJECTS = new Set(["secret", "config", "network"]);
/** Settings that every service has, so they cannot be removed. */
const NEEDED = new Set(["image", "replicas"]);

const keyOf = ({ option, name, text }) => JSON.stringify([option, name, name ? "" : text]);
const isHidden = ({ option, name, text }) =>
  !NAMED_OBJECTS.has(option) && looksSecret(option === "mount" ? "" : name, text);

/**
 * Return ["LOG", "debug"] for "LOG=debug", as the command line has it, and [text] without such a sign. Pure.
 */
export function halves(text) {
  const at = text.indexOf("=");
  return at < 0 ? [text] : [text.slice(0, at), text.slice(at + 1)];
}

/**
 * Return {says}: the effect of a change in sentences. `before` and `after`: services. `tasks`:
 * the number of running tasks. Pure.
 */
export function effectOf(before, after, restarts, tasks) {
  const [from, to] = [before, after].map(
    ({ Spec: { Mode: mode = {} } }) => mode.Replicated && (mode.Replicated.Replicas ?? 1),
  );
  const stay = to === undefined ? tasks : Math.min(tasks, to);
  if (after.Spec.Mode?.ReplicatedJob || after.Spec.Mode?.GlobalJob) {
    return {
      says: [
        before.Shoal?.Runs
          ? "Changes apply to the next run."
          : restarts
            ? "The job will run again from the beginning."
            : "No tasks will restart.",
      ],
    };
  }
  return {
    says: [
      restarts && stay
        ? `${count(stay, "task")} will be replaced, ${paceOf(after.Spec, stay)}`
        : "No tasks will restart.",
      to < from && `${count(from - to, "task")} will stop.`,
      to > from && `${count(to - from, "additional task")} will start.`,
    ].filter(Boolean),
  };
}

/**
 * Return why the managers would refuse a change, or no node could run it; empty if neither, or if they cannot
 * say.
 */
export const refusalOf = async (api, service, change) => (await checkChange(api, service, change)).refusal;

/** Return the names of networks, secrets or configs by their IDs. */
const namesIn = (now, kind) =>
  Object.fromEntries([...now[kind].values()].map((one) => [one.ID ?? one.Id, one.Name ?? one.Spec.Name]));

/** Return a service with one more line, {option, name, text}, as it would be sent to the managers. */
export function withLine(api, now, service, line) {
  const [networks, secrets, configs] = ["networks", "secrets", "configs"].map((kind) => namesIn(now, kind));
  return api.post("/lines/change", {
    service: { Spec: service.Spec, Shoal: service.Shoal },
    networks,
    secrets,
    configs,
    gone: [],
    put: [line],
  });
}

/** Return why a service cannot have one more line; empty if it can. */
export async function lineRefusal(api, now, service, line) {
  const found = await withLine(api, now, service, line).catch(({ message }) => ({
    refusal: { text: message },
  }));
  return found.refusal ? sentence(found.refusal.text) : refusalOf(api, service, found);
}

/**
 * Add a line to a service as it is now. Returns the managers' warnings, and what the file of its stack says.
 */
export async function addLine(api, now, id, line, inFile) {
  const service = await api.get(path`/services/${id}`);
  const found = await withLine(api, now, service, line);
  const why = found.refusal?.text ?? (await refusalOf(api, service, found));
  if (why) throw new Error(why);
  const answer = await api.post(
    `${path`/services/${id}/update?version=${service.Version.Index}`}&registryAuthFrom=spec`,
    found.Spec,
    found.headers,
  );
  return [...(answer?.Warnings ?? []), await inFile.write(service)].filter(Boolean).join(" ");
}

/** Return the options that can be added. One that a service can only have once is left out if it is set. */
function choicesOf(options, lines, search) {
  const matches = [...options.values()].filter(({ option, word }) =>
    hasAll(`${option} ${word}`.toLowerCase(), wordsOf(search)),
  );
  const open = matches.filter(
    ({ option, many }) => option !== "env" && (many || !lines.some((line) => line.option === option)),
  );
  const choice = ({ option, word }) => element("option", { value: option }, word);
  const isCommon = ({ option }) => option in COMMON;
  const order = Object.keys(COMMON);
  const common = open
    .filter(isCommon)
    .sort((one, other) => order.indexOf(one.option) - order.indexOf(other.option));
  return [
    common.map(choice),
    element(
      "optgroup",
      { label: "More" },
      open
        .filter((one) => !isCommon(one))
        .sort((one, other) => (one.word < other.word ? -1 : 1))
        .map(choice),
    ),
  ];
}

/** The unsaved changes of each service, which stay while the browser shows other pages. */
const drafts = new Map();
let number = 0;
const changesIn = (edits) =>
  [...edits.values()].filter(({ line, name, text }) => (line ? text !== line.text : text || name));
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some((edits) => changesIn(edits).length)) event.preventDefault();
});

export function createMadeOf({ api, id, model, tasks }) {
  const variables = createLines("Environment variables", "Name");
  const settings = createLines("Settings", "Setting");
  const noVariables = element("p", { class: "soft", hidden: true }, "No environment variables.");
  const addVariable = element(
    "button",
    { type: "button", hidden: true, onclick: () => add("env") },
    "Add variable",
  );
  const rest = element("div", { class: "soft" });
  const said = element("p", { class: "soft", role: "status" });
  const what = element("select", { "aria-label": "Setting to add" });
  const search = element("input", {
    type: "search",
    placeholder: "Search settings",
    "aria-label": "Search settings",
    oninput: drawChoices,
  });
  const adding = element(
    "div",
    { class: "adding", hidden: true },
    search,
    what,
    element("button", { type: "button", onclick: () => what.value && add(what.value) }, "Add"),
  );
  const list = element(
    "div",
    {},
    card("Environment variables", variables.element, noVariables, addVariable),
    card("Settings", settings.element, rest, adding),
  );
  /**
   * The changes by their keys: {line, text}. `text` is undefined for a removed line, `line` for a new one.
   */
  const edits = drafts.get(id) ?? new Map();
  drafts.set(id, edits);
  /** The inputs of each change, which can be in two cells. */
  const fields = new WeakMap();
  let of;
  let options = new Map();
  let lines = [];
  let known = new Map();
  let shown = new Set();
  /** The stack, and the service's variables that come from its stored ones, which are edited there. */
  let stored = { stack: "", names: {} };
  const names = (kind) => namesIn(model.now, kind);
  const ask = (does, service, more) =>
    api.post(`/lines/${does}`, {
      service: { Spec: service.Spec, Shoal: service.Shoal },
      networks: names("networks"),
      ...more,
    });
  const effect = createEffect({
    api,
    id,
    model,
    tasks,
    edits,
    names,
    ask,
    list,
    said,
    drawAll,
    wordFor: (option) => options.get(option).word,
  });
  const whole = element("section", { class: "made-of" }, list, said, effect.element);

  const may = () => mayDeploy(model.now.services.get(id)?.Spec);

  async function readStored({ Spec: spec }) {
    const stack = spec.Labels?.["com.docker.stack.namespace"];
    // A stack's stored variables can be closed to a member.
    const listing =
      stack && may() && (await api.get(path`/shoal/stacks/${stack}/variables`).catch(() => undefined));
    return { stack, names: listing?.Environments?.[spec.Name] ?? {} };
  }

  async function read(service) {
    try {
      const [found, sources] = await Promise.all([ask("read", service), readStored(service)]);
      stored = sources;
      options = new Map(
        found.options.map((one) => [
          one.option,
          { ...one, word: wordOf(one.place) ?? one.option.replaceAll("-", " ") },
        ]),
      );
      lines = found.lines;
      for (const [key, edit] of edits) {
        // another user may have changed it meanwhile
        if (edit.line) edit.line = lines.find((line) => keyOf(line) === key);
        if (!edit.line && !key.startsWith("new ")) edits.delete(key);
      }
      known = facts(comparable(service, model.now.networks));
      renew(rest, found.others, () =>
        found.others.map(({ place, text }) =>
          element("div", {}, plain(`${place}: ${looksSecret("", text) ? "(hidden)" : text}`)),
        ),
      );
      drawChoices();
      adding.hidden = addVariable.hidden = !may();
      drawAll();
      if (edits.size) effect.resume();
    } catch (refused) {
      of = undefined;
      said.textContent = plain(refused.message);
    }
  }

  function drawChoices() {
    const chosen = what.value;
    const used = lines.map(({ option }) => option);
    renew(what, [used, search.value], () => choicesOf(options, lines, search.value));
    if ([...what.options].some(({ value }) => value === chosen)) what.value = chosen;
  }

  function createLines(label, title) {
    const version = (row) => row.version;
    return createTable({
      label,
      keyOf: (row) => row.line.key,
      pageSize: Infinity,
      columns: [
        { key: "name", title, version, sortBy: (row) => (row.isNew ? undefined : row.name), cell: drawName },
        { key: "value", title: "Value", class: "wide", version, cell: drawValue },
        { key: "actions", title: "Actions", class: "actions", version, cell: drawActions },
      ],
    });
  }

  function add(option) {
    const key = `new ${++number}`;
    edits.set(key, { option, name: "", text: "" });
    drawAll();
    const { name, value } = fields.get(edits.get(key));
    (name || value).focus();
  }

  function drawAll() {
    const fresh = [...edits].filter(([, edit]) => !edit.line).map(([key, edit]) => ({ ...edit, key }));
    const rows = [...lines.map((line) => ({ ...line, key: keyOf(line) })), ...fresh].map(rowOf);
    variables.update(rows.filter((row) => row.isVariable));
    settings.update(rows.filter((row) => !row.isVariable));
    noVariables.hidden = !variables.element.hidden;
  }

  function rowOf(line) {
    const edit = edits.get(line.key);
    const option = options.get(line.option);
    const isNew = line.key.startsWith("new ");
    const isVariable = line.option === "env";
    const isReference = line.name === line.text;
    const label = [option.word, !isNew && (isVariable || !isReference) && line.name]
      .filter(Boolean)
      .join(" ");
    const source = ((!isReference || !option.many) && known.get(label)) || line.text;
    // Show escaped braces as the task receives them. The edit field has the template.
    const text = isVariable ? source.replace(/\{\{"(\{+)"\}\}/g, "$1") : source;
    const secret = isHidden(line) && !shown.has(line.key);
    const mode = !edit ? "view" : edit.text === undefined ? "removed" : "edit";
    const name = isVariable ? line.name : label;
    const keys = isVariable && !isNew && Object.hasOwn(stored.names, name) ? stored.names[name] : [];
    return {
      line,
      name,
      label,
      text,
      secret,
      mode,
      isNew,
      isVariable,
      keys,
      version: [isNew || [line, secret, text], mode, keys],
    };
  }

  function fieldsOf({ line: { key }, secret }) {
    const edit = edits.get(key);
    if (!fields.has(edit)) fields.set(edit, drawField(key, edit, options.get(edit.option), secret));
    return fields.get(edit);
  }

  function drawName(row) {
    if (!row.isVariable) return element("span", { class: "setting" }, plain(row.name));
    return row.isNew ? fieldsOf(row).name : element("code", {}, element("bdi", {}, plain(row.name)));
  }

  function drawValue(row) {
    if (row.mode === "edit") {
      const { name, value, extras } = fieldsOf(row);
      return element("div", { class: "inputs" }, !row.isVariable && name, value, extras);
    }
    const value = row.secret
      ? element("span", { class: "soft", role: "img", "aria-label": "hidden" }, "••••••••")
      : row.text
        ? element("code", {}, element("bdi", {}, plain(row.text)))
        : element("span", { class: "soft" }, "(empty)");
    return row.mode === "removed" ? element("s", {}, value) : value;
  }

  function drawActions(row) {
    const { line, label, secret, mode, isNew } = row;
    const button = (text, onclick, attributes) =>
      element("button", { type: "button", onclick, ...attributes }, text);
    const named = (text) => ({ title: `${text} ${plain(label)}`, "aria-label": `${text} ${plain(label)}` });
    const toggle = () => {
      if (!shown.delete(line.key)) shown.add(line.key);
      drawAll();
    };
    const reveal = secret ? "Show" : "Hide";
    const buttons = {
      view: () => [
        isHidden(line) && button(reveal, toggle, named(reveal)),
        row.keys.length
          ? element(
              "a",
              { href: `${path`/stacks/${stored.stack}`}?tab=variables` },
              plain(`Stored as ${few(row.keys, 3)}`),
            )
          : may() && button("Edit", () => open(line), named("Edit")),
      ],
      removed: () => button("Undo", () => leave(line.key)),
      edit: () => [
        (secret || fieldsOf(row).name) &&
          button("Show/hide", () => fieldsOf(row).value.classList.toggle("hidden-text")),
        !isNew && !NEEDED.has(line.option) && button("Remove", () => takeOut(line.key), { class: "danger" }),
        // Last, so that a double click on "Edit" does not hit "Remove".
        button(isNew ? "Discard" : "Revert", () => leave(line.key)),
      ],
    }[mode]();
    return element("div", { class: "buttons" }, buttons);
  }

  function drawField(key, edit, option, secret) {
    const common = {
      spellcheck: "false",
      autocomplete: "off",
      autocapitalize: "off",
      onkeydown: (event) => pressed(event, key),
    };
    const choices = NAMED_OBJECTS.has(option.option)
      ? Object.values(names(`${option.option}s`)).sort()
      : option.values.includes("|")
        ? option.values.split("|")
        : [];
    const listed = choices.length > 0 && `choices-${option.option}`;
    const attributes = {
      ...common,
      placeholder: FIELDS[option.option]?.[1] ?? COMMON[option.option],
      class: secret && "hidden-text",
      "aria-label": `Value of ${plain([option.word, edit.name].filter(Boolean).join(" "))}`,
    };
    const typed = (text) => {
      edit.text = text;
      effect.change();
    };
    const value = listed
      ? element("input", { ...attributes, value: edit.text, list: listed, oninput: () => typed(value.value) })
      : createValueArea(edit.text, typed, attributes);
    const name =
      !edit.line &&
      option.named &&
      element("input", {
        ...common,
        value: edit.name,
        placeholder: FIELDS[option.option]?.[0] ?? "Name",
        "aria-label": `Name of ${option.word}`,
        oninput: () => {
          const [begun, rest] = halves(name.value);
          edit.name = begun;
          value.classList.toggle("hidden-text", looksSecret(edit.name, ""));
          if (rest !== undefined) {
            name.value = begun;
            edit.text = value.value = rest || value.value;
            value.focus();
          }
          effect.change();
        },
      });
    const extras = [
      listed &&
        element(
          "datalist",
          { id: listed },
          choices.map((choice) => element("option", { value: choice })),
        ),
      !option.named &&
        element(
          "div",
          { class: "soft" },
          option.option in COMMON ? `Example: ${COMMON[option.option]}` : option.help,
        ),
    ];
    return { name, value, extras };
  }

  function open({ key, ...line }) {
    edits.set(key, { line, option: line.option, name: line.name, text: line.text });
    drawAll();
    const input = fields.get(edits.get(key)).value;
    input.focus();
    input.select();
  }

  /** Enter applies the changes once their effect is shown. In a text of several lines, it adds a line. */
  function pressed(event, key) {
    if (event.key === "Escape") leave(key);
    if (event.key !== "Enter" || event.shiftKey || event.target.value.includes("\n")) return;
    if (event.target.list) return; // Enter may choose a name from the list
    event.preventDefault();
    if (!event.repeat) effect.confirm();
  }

  function takeOut(key) {
    edits.get(key).text = undefined;
    drawAll();
    effect.change();
  }

  function leave(key) {
    edits.delete(key);
    drawAll();
    effect.change();
  }

  return {
    element: whole,
    focus: () => list.querySelector("td button")?.focus(),
    draw(service) {
      const now = JSON.stringify([service.Spec, service.Shoal]);
      if (of === now) return;
      of = now;
      read(service);
    },
    leave: effect.end,
  };
}

/**
 * Create the part that shows the effect of the changes, and applies them. `edits`: see createMadeOf.
 * `wordFor`: the name of an option.
 */
function createEffect({ api, id, model, tasks, edits, names, ask, list, said, drawAll, wordFor }) {
  const will = element("div", { "aria-live": "polite" });
  const buttons = element("div");
  const asked = element("div", { class: "asked", hidden: true }, will, buttons);
  let timer;
  let question = 0;
  let planned;
  let inFile;

  /** Keep the edited line above its effect, which grows when the lines of the stack's file are known. */
  function keepInSight() {
    if (asked.hidden) return;
    const hidden = list.contains(document.activeElement)
      ? document.activeElement.getBoundingClientRect().bottom - asked.getBoundingClientRect().top
      : 0;
    if (hidden > 0) scrollBy(0, hidden + 8);
  }
  new ResizeObserver(keepInSight).observe(asked);

  const changes = () => changesIn(edits);

  function change() {
    clearTimeout(timer);
    planned = undefined;
    question++;
    said.textContent = "";
    asked.hidden = !changes().length;
    renew(buttons, false, () => []);
    if (asked.hidden) inFile = undefined; // its checkbox applies to one change
    if (asked.hidden) will.replaceChildren();
    else timer = setTimeout(plan, PAUSE);
  }

  const translate = (service, edited) =>
    ask("change", service, {
      secrets: names("secrets"),
      configs: names("configs"),
      gone: edited.flatMap(({ line }) => line ?? []),
      put: edited
        .filter(({ text }) => text !== undefined)
        .map(({ option, name, text }) => ({ option, name, text })),
    });

  /** Show the effect of the changes. Only then they can be applied. */
  async function plan() {
    clearTimeout(timer);
    const mine = ++question;
    const edited = changes();
    const service = model.now.services.get(id);
    if (!service) return;
    if (edited.some(({ option, text }) => option === "web" && text === "")) {
      will.replaceChildren(element("p", {}, "Enter the port the container listens on."));
      return;
    }
    const found = await translate(service, edited).catch(({ message }) => ({ refusal: { text: message } }));
    if (mine !== question) return;
    const { refusal } = found;
    const at = edited.filter(({ text }) => text !== undefined)[refusal?.at];
    const whose = at && `${wordFor(at.option)}${at.name ? ` ${at.name}` : ""}: `;
    if (refusal) {
      will.replaceChildren(element("p", { class: "failed" }, plain(`${whose ?? ""}${refusal.text}`)));
      return;
    }
    const { refusal: why, sharing } = await checkChange(api, service, found);
    if (mine !== question) return;
    if (why) {
      will.replaceChildren(element("p", { class: "failed" }, plain(why)));
      return;
    }
    const all = differences(...[service, found].map((one) => comparable(one, model.now.networks)));
    const { says } = effectOf(service, found, found.restarts, tasks());
    const risk = element("p");
    const lookup = createLookup(api, () => mine === question && offerIt());
    const image = edited.find(({ option }) => option === "image")?.text;
    if (image) lookup.look(image);
    inFile ??= createInFile({ api, id });
    inFile.propose(found);
    will.replaceChildren(
      ...summary(all).map((line) => element("div", {}, plain(line))),
      element("p", {}, says.join(" ")),
      inFile.field,
      risk,
    );
    planned = edited;
    offerIt();
    function offerIt() {
      risk.textContent = [plain(lookup.lack()), plain(sharing)].filter(Boolean).join(" ");
      renew(buttons, mine, () =>
        deeds([
          {
            name: `Update ${shortened(service.Spec.Name, 28)}`,
            act: () => lookup.heed().then(act),
          },
          {
            name: "Cancel",
            act: async () => {
              edits.clear();
              drawAll();
              change();
            },
          },
        ]),
      );
      const isSafe = !sharing && !lookup.lack();
      buttons.querySelector("button").className = isSafe ? "main" : "danger";
    }
  }

  /** Apply the changes to the service as it is now. */
  async function act() {
    const [edited, file] = [planned, inFile];
    const service = await api.get(path`/services/${id}`);
    const { refusal, Spec: spec, headers } = await translate(service, edited);
    const messages = [];
    if (refusal) throw new Error(refusal.text);
    const { TaskTemplate: template } = spec;
    if (edited.some(({ option }) => option === "image")) {
      const { image, platforms, warning } = await pinned(
        api,
        template.ContainerSpec.Image,
        service.Spec.TaskTemplate,
      );
      template.ContainerSpec.Image = image;
      if (platforms) template.Placement = { ...template.Placement, Platforms: platforms };
      messages.push(warning);
    }
    const answer = await api.post(
      `${path`/services/${id}/update?version=${service.Version.Index}`}&registryAuthFrom=spec`,
      spec,
      headers,
    );
    messages.push(...(answer?.Warnings ?? []), await file.write(service));
    edits.clear();
    drawAll();
    change();
    said.textContent = plain(messages.filter(Boolean).join(" "));
  }

  /** Apply the changes once their effect is shown, and show it before. */
  function confirm() {
    if (planned) buttons.querySelector("button")?.click();
    else if (changes().length) plan();
  }

  const resume = () => (asked.hidden ? change() : plan());

  return { element: asked, change, resume, confirm, end: () => clearTimeout(timer) };
}
