// The form that deploys an application from a template. The generated stack file is shown beside it, and
// takes precedence over the form once the user edits it.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createField, FieldError, setOptions, textArea, textInput } from "../forms/fields.js";
import { base64, newPassword, secretNames } from "../forms/secrets.js";
import { inOrder, nameOf } from "../nodes/standing.js";
import { isAdmin, mayDeployStack, ownStacks, teams } from "../rights.js";
import { hostIn } from "../service/path_view.js";
import { createSettingsForm } from "../settings/form.js";
import { ACME_EMAIL, BACKUP_REPOSITORY, fetchLabels, updateLabels } from "../settings/labels.js";
import { BACKUPS, locateError } from "../settings/sections.js";
import { createEditor } from "../stacks/editor.js";
import { card } from "../ui/layout.js";
import { natural, plain, series } from "../words.js";
import * as choices from "./choices.js";
import { MASK } from "./connection.js";
import { createEnvironmentTable, createSecretsTable } from "./tables.js";
import * as templates from "./templates.js";

/**
 * @typedef {import("./templates.js").Values} Values
 * @typedef {import("../forms/fields.js").Field} Field
 */

const { DATABASES, PASSWORD_FILE, PASSWORD_SECRET, TEMPLATES } = templates;

function createFields() {
  /** @returns {HTMLSelectElement} */
  const select = () => element("select");
  const input = (/** @type {string} */ placeholder, value = "") => textInput({ placeholder, value });
  const html = textArea();
  html.value = "<h1>Hello</h1>";
  const quota = "Per service. Required by your team's quota.";
  return {
    name: createField(
      "Name",
      input("notes"),
      isAdmin ? "" : plain(`Your team's stacks: ${series(ownStacks)}`),
    ),
    image: createField("Image", input("ghost:5")),
    html: createField("Page content (HTML)", html),
    port: createField("Container port", input("Optional", "80")),
    host: createField("Domain", input("notes.example.org (optional)")),
    directory: createField("Data directory", input("Optional"), "Stored in a volume."),
    database: createField("Database", select()),
    databaseImage: createField("Database image", input("")),
    urlVariable: createField("Connection URL variable", input("")),
    node: createField("Node", select()),
    network: createField("Additional network", select(), "To reach the services of another stack."),
    cpus: createField("CPU limit", input("0.5", "0.5"), quota),
    memory: createField("Memory limit", input("512M", "512M"), quota),
    email: createField(
      "Email for TLS certificates",
      input("you@example.org"),
      "Enables HTTPS for the cluster and accepts the terms of Let's Encrypt.",
    ),
    password: createField(
      "Existing database password",
      textInput({ class: "hidden-text" }),
      "The connection URL must contain it. To start with an empty database, choose a different name.",
    ),
  };
}

/**
 * @param {object} options
 * @param {any} options.api
 * @param {any} options.model
 * @param {(values: Values, password: string | undefined) => void} options.onDeployed `password` is undefined
 *   if the browser does not know it.
 */
export function createAppForm({ api, model, onDeployed }) {
  const fields = createFields();
  const tables = {
    environment: createEnvironmentTable(),
    secrets: createSecretsTable(() => secretNames(model.now)),
  };
  const generatedPassword = newPassword();
  let template = "image";
  let isEdited = false;
  let isNodeChosen = false;
  /** @type {Record<string, string> | undefined} The cluster settings, which only administrators can read. */
  let labels;
  /** @type {import("./choices.js").Volume[]} */
  let volumes = [];

  const editor = createEditor({ label: "Stack file", changed: () => setEdited(true) });
  const editedNotice = element(
    "div",
    { class: "edited" },
    element("p", { class: "soft" }, "You edited the stack file, so the form no longer updates it."),
    element("button", { type: "button", onclick: () => setEdited(false) }, "Regenerate from form"),
  );
  const software = element("p", { class: "soft" });
  const passwordNote = element("p", { class: "soft" });
  const dataNote = element("p", { class: "soft" });
  const backupForm = createSettingsForm({ api, model, section: BACKUPS, onSaved: setLabels });
  const backupSetup = element(
    "details",
    {},
    element("summary", {}, "Set backup repository"),
    element("p", { class: "soft" }, "To back up everything, run shoal cluster backup enable instead."),
    backupForm.element,
  );
  const grid = (/** @type {(keyof typeof fields)[]} */ ...keys) =>
    element(
      "div",
      { class: "fields" },
      keys.map((key) => fields[key].element),
    );
  fields.urlVariable.element.classList.add("wide");
  const cards = {
    database: card("Database", grid("database", "databaseImage", "urlVariable", "password"), passwordNote),
    environment: card("Environment variables", tables.environment.element),
    secrets: card("Secrets", tables.secrets.element),
  };
  fields.node.control.addEventListener("input", () => (isNodeChosen = true));
  fields.database.control.addEventListener("input", () => (fields.databaseImage.control.value = ""));
  /** @type {HTMLElement} */
  const inputs = element(
    "div",
    { oninput: update },
    card("Application", software, grid("name", "image", "html", "port", "host", "email", "directory")),
    Object.values(cards),
    card("Placement", grid("node", "network", "cpus", "memory"), dataNote, backupSetup),
  );
  /** @type {HTMLElement} */
  const root = element(
    "div",
    { class: "app-form" },
    element("div", {}, inputs, deeds([{ name: "Deploy", main: true, act: submit }])),
    card("Stack file", editor.element, editedNotice),
  );

  const read = (/** @type {keyof typeof fields} */ key) => fields[key].control.value.trim();

  /** Return the keys of the fields and tables that apply to the stack file. */
  function activeKeys() {
    const keys = [
      "name",
      "node",
      ...TEMPLATES[template].fields,
      ...choices.requiredLimits(read("name"), teams),
    ];
    if (keys.includes("database") && read("database")) {
      keys.push("databaseImage", ...(template === "image" ? ["urlVariable"] : []));
    }
    return keys;
  }

  /** @returns {Values} */
  function readValues() {
    /** @type {Record<string, unknown>} */
    const all = {
      ...Object.fromEntries(Object.entries(fields).map(([key, { control }]) => [key, control.value.trim()])),
      html: fields.html.control.value,
      host: hostIn(read("host")),
      environment: tables.environment.read(),
      secrets: tables.secrets.read(),
    };
    return {
      ...Object.fromEntries(activeKeys().map((key) => [key, all[key]])),
      template,
      name: read("name"),
    };
  }

  /**
   * Return the form's values and everything that follows from them.
   *
   * A removed stack leaves its volumes and its password behind, and the data can be opened only with that
   * password. The browser cannot read it, so the user must enter it if the application needs a URL.
   */
  function evaluate() {
    const values = readValues();
    const usesPassword = templates.listServices(values).some((service) => service.usesPassword);
    const reusesPassword =
      usesPassword &&
      secretNames(model.now).includes(`${values.name}_${PASSWORD_SECRET}`) &&
      !choices.stackExists(values.name, model.now);
    const needsPassword = reusesPassword && template === "image";
    const needsEmail = Boolean(values.host && labels && !labels[ACME_EMAIL]);
    const password = needsPassword ? read("password") : reusesPassword ? undefined : generatedPassword;
    const stack = templates.renderStack(values, {
      publishedPort: choices.freePort(model.now.services),
      password: password ?? "",
      hasBackups: Boolean(labels?.[BACKUP_REPOSITORY]),
      constraint: choices.nodeConstraint(read("node"), model.now),
    });
    return { values, stack, password, usesPassword, reusesPassword, needsPassword, needsEmail };
  }

  function updateOptions() {
    const databases = Object.entries(DATABASES).map(([key, { title }]) => [key, title]);
    const isOptional = template !== "database";
    setOptions(
      fields.database.control,
      isOptional ? [["", "None"], ...databases] : databases,
      read("database") || (isOptional ? "" : "postgres"),
    );
    const networks = [...model.now.networks.values()]
      .filter(({ Driver, Ingress }) => Driver === "overlay" && !Ingress)
      .map(({ Name }) => Name)
      .sort(natural);
    setOptions(fields.network.control, [["", "None"], ...networks.map((name) => [name, name])]);
    /** @type {any[]} */
    const nodes = inOrder(model.now.nodes.values());
    const describe = (/** @type {any} */ node) =>
      choices.isSchedulable(node) ? nameOf(node) : `${nameOf(node)} (unavailable)`;
    if (!isEdited) {
      setOptions(
        fields.node.control,
        [["", "Any node"], ...nodes.map((node) => [node.ID, describe(node)])],
        isNodeChosen ? read("node") : choices.defaultNode(readValues(), model.now, volumes),
      );
    }
    tables.secrets.refresh();
  }

  function update() {
    updateOptions();
    const state = evaluate();
    if (!isEdited && editor.text !== state.stack.text) editor.text = state.stack.text;
    const shown = [...activeKeys(), state.needsEmail && "email", state.needsPassword && "password"];
    for (const [key, { element: field, control }] of Object.entries(fields)) {
      field.hidden = !shown.includes(key);
      control.disabled = isEdited && !["name", "email", "password"].includes(key);
    }
    for (const [key, section] of Object.entries(cards)) section.hidden = !shown.includes(key);
    for (const table of Object.values(tables)) table.element.inert = isEdited;
    editedNotice.hidden = !isEdited;
    updateNotes(state);
  }

  /** @param {ReturnType<typeof evaluate>} state */
  function updateNotes({ values, usesPassword, reusesPassword }) {
    const running = templates.listServices(values).filter(({ image }) => image);
    const titles = running.map(({ title, image }) => `${title} (${image})`);
    setText(software, titles.length && !isEdited ? `Runs ${series(titles)}.` : "");
    if (values.database) {
      fields.databaseImage.control.placeholder = DATABASES[values.database].image;
      fields.urlVariable.control.placeholder = DATABASES[values.database].variable;
      setText(fields.urlVariable.hint, templates.getConnection(values, MASK)?.url ?? "");
    }
    setText(fields.host.hint, values.host ? "" : "Without a domain, the app is published on a free port.");
    setText(
      fields.node.hint,
      read("node")
        ? "All services run only on this node."
        : "A service with data stays on the node where it first starts.",
    );
    const passwordText = reusesPassword
      ? "The password and data from a previous stack with this name will be reused."
      : "A database password is generated and stored as a secret.";
    setText(passwordNote, usesPassword ? passwordText : "");
    // Some templates have a database but no card for it.
    if (cards.database.hidden) software.after(passwordNote);
    else cards.database.append(passwordNote);
    const hasData = /^volumes:/m.test(editor.text);
    const isBackedUp = editor.text.includes("backup_schedule");
    const backups = isBackedUp ? "backed up daily at 03:00 UTC" : "has no scheduled backups";
    setText(dataNote, hasData ? `Data is stored on a single node and ${backups}.` : "");
    backupSetup.hidden = !(hasData && labels && !labels[BACKUP_REPOSITORY]);
  }

  /** @param {boolean} value */
  function setEdited(value) {
    isEdited = value;
    update();
  }

  /** @param {Record<string, string>} latest */
  function setLabels(latest) {
    labels = latest;
    backupForm.load(latest);
    update();
  }

  async function submit() {
    /** @type {Record<string, {setError: (message: string) => void}>} */
    const targets = { ...fields, ...tables };
    for (const target of Object.values(targets)) target.setError("");
    try {
      await deploy();
    } catch (error) {
      if (!(error instanceof FieldError)) throw error;
      targets[error.field].setError(error.message);
    }
  }

  async function deploy() {
    const { values, stack, password, needsPassword, needsEmail } = evaluate();
    const text = editor.text;
    choices.validateName(values.name, model.now);
    if (!mayDeployStack(values.name)) {
      throw new FieldError("name", `The name must match one of your team's stacks: ${series(ownStacks)}.`);
    }
    if (!isEdited) choices.validateValues(values, model.now);
    if (needsPassword && !password) throw new FieldError("password", "Enter the database password.");
    if (needsEmail && read("email")) await saveEmail();
    const files = Object.entries(stack.files).filter(
      ([name]) => password !== undefined || name !== PASSWORD_FILE,
    );
    const { refusal } = await api.post("/stacks/deploy", {
      stack: values.name,
      text,
      files: Object.fromEntries(files.map(([name, content]) => [name, base64(content)])),
      variables: stack.variables,
      present: password === undefined ? { secret: [`${values.name}_${PASSWORD_SECRET}`] } : {},
    });
    editor.mark(refusal?.line ?? undefined);
    // The managers reject new content for an existing secret, which verifies the password.
    if (needsPassword && refusal?.text.includes(`${values.name}_${PASSWORD_SECRET}`)) {
      throw new FieldError(
        "password",
        `This password does not match the secret ${values.name}_${PASSWORD_SECRET}.`,
      );
    }
    if (refusal) throw new Error(refusal.text);
    onDeployed(values, password);
  }

  async function saveEmail() {
    try {
      ({ labels } = await updateLabels(api, () => ({ [ACME_EMAIL]: read("email") })));
    } catch (error) {
      throw new FieldError("email", locateError(/** @type {Error} */ (error).message).message);
    }
  }

  // The form works without these: it then offers no backups, and ignores data left by a previous stack.
  if (isAdmin) fetchLabels(api).then(setLabels, () => {});
  api.get("/shoal/volumes").then(
    (/** @type {import("./choices.js").Volume[]} */ latest) => {
      volumes = latest ?? [];
      update();
    },
    () => {},
  );
  const stopListening = model.listen(update);

  return {
    element: root,
    hasCertificates: () => Boolean(labels?.[ACME_EMAIL]),
    /** @param {string} key */
    selectTemplate(key) {
      if (template === "database" && key !== template) fields.database.control.value = "";
      isEdited &&= key === template;
      template = key;
      update();
      fields.name.control.focus();
    },
    end() {
      stopListening();
      backupForm.end();
    },
  };
}

/**
 * Set an element's text, and hide the element if there is none. Unchanged text stays selected.
 * @param {HTMLElement} target
 * @param {string} text
 */
function setText(target, text) {
  if (target.textContent !== plain(text)) target.textContent = plain(text);
  target.hidden = !text;
}
