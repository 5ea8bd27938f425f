// The form for an application from a git repository. It shows what the newest commit would create, and then
// follows the repository as `shoal up --git` does.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { base64 } from "../forms/secrets.js";
import { drawSteps, summaryOf } from "../stacks/plan_view.js";
import { loginOf, repositoryOf, stateOf } from "../stacks/repository.js";
import { LABEL } from "../stacks/stacks.js";
import { createVariables } from "../stacks/variables.js";
import { count, plain, sentence, series } from "../words.js";
import { nameIn, placeIn } from "./address.js";

/** Milliseconds without a key press before the commit is planned again with a typed variable. */
const PAUSE = 800;

/** `part`: what the managers call the field in a refusal. */
const FIELDS = {
  url: { label: "Repository URL", placeholder: "https://github.com/ann/shop", part: "URL" },
  ref: { label: "Branch", placeholder: "Default branch", part: "Ref" },
  path: { label: "Compose file", placeholder: "compose.yaml", part: "Path" },
  login: {
    label: "Token or deploy key",
    placeholder: "Private repositories only",
    part: "Credential",
    isSecret: true,
  },
  name: { label: "Stack name", placeholder: "shop", part: "Name" },
};

/** What a refusal says about the field for the password, which the command line calls otherwise. */
const NO_ENTRY =
  "The repository is private or does not exist. For a private repository, enter an access token " +
  "or a deploy key.";
const WRONG_ENTRY = "Authentication failed. Check the token or deploy key.";

/** `started`: from createStarted. Returns {element, focus(), end()}. */
export function createRepository({ api, model, started }) {
  const inputs = {};
  const wrongs = {};
  const rows = [];
  for (const [name, { label, placeholder, part, isSecret }] of Object.entries(FIELDS)) {
    const id = `wrong-${name}`;
    inputs[name] = element(isSecret ? "textarea" : "input", {
      placeholder,
      rows: isSecret && 1,
      class: isSecret && "hidden-text",
      spellcheck: "false",
      autocomplete: "off",
      autocapitalize: "off",
      "aria-describedby": id,
      oninput: () => typed(name),
      onkeydown: (event) => event.key === "Enter" && !isSecret && look(),
    });
    wrongs[part] = element("p", { id, class: "failed wrong", role: "alert", hidden: true });
    rows.push(element("label", {}, element("span", {}, label), inputs[name]), wrongs[part]);
  }
  const values = new Map();
  const variables = createVariables({
    values,
    changed: () => {
      outdate();
      timer = setTimeout(look, PAUSE);
    },
  });
  const plan = element("div");
  const start = element("div");
  const side = element("section", { class: "planned", "aria-live": "polite" }, plan, start);
  const see = deeds([{ name: "Preview", main: true, act: look }]);
  const whole = element(
    "div",
    { class: "deploying" },
    element("section", { class: "variables" }, rows, see, variables.element, started.element),
    side,
  );
  let timer;
  let question = 0;
  let isNamed = false;
  const valueOf = (name) => inputs[name].value.trim();

  function typed(name) {
    if (name === "name") {
      isNamed = valueOf("name") !== "";
    } else if (!isNamed) {
      inputs.name.value = nameIn({
        ...placeIn(valueOf("url")),
        ...(valueOf("path") && { path: valueOf("path") }),
      });
    }
    wrongs[FIELDS[name].part].hidden = true;
    outdate();
  }

  /** What is shown was not planned from these fields: it cannot be started any more. */
  function outdate() {
    clearTimeout(timer);
    question++;
    offer();
  }

  /** Show the button that starts the stack, if there is one. Only the next step is filled. */
  function offer(...buttons) {
    start.replaceChildren(...buttons);
    see.querySelector("button").classList.toggle("main", !buttons.length);
  }

  /** Set the field that a refusal is about to it. Returns false if it is about none. */
  function blame(part, text) {
    const wrong = wrongs[part];
    if (!wrong) return false;
    wrong.textContent = plain(sentence(text));
    wrong.hidden = false;
    Object.entries(FIELDS).forEach(([name, field]) => field.part === part && inputs[name].focus());
    return true;
  }

  /** Put the branch and the file of a copied address into their own fields. */
  function spread() {
    const place = placeIn(valueOf("url"));
    inputs.url.value = place.url;
    for (const name of ["ref", "path"]) if (place[name]) inputs[name].value = place[name];
  }

  async function look() {
    spread();
    outdate();
    for (const wrong of Object.values(wrongs)) wrong.hidden = true;
    if (!valueOf("url")) {
      blame("URL", "Enter a repository URL.");
      return;
    }
    if (!valueOf("name")) {
      blame("Name", "Enter a stack name.");
      return;
    }
    const mine = question;
    const stack = valueOf("name");
    const login = inputs.login.value.trim();
    const repository = {
      URL: valueOf("url"),
      Ref: valueOf("ref"),
      Path: valueOf("path"),
      Variables: Object.fromEntries(values),
      IsProject: true,
      RegistryAuth: true,
    };
    plan.replaceChildren(element("p", { class: "soft" }, "Fetching repository…"));
    const answer = await api
      .post(path`/shoal/stacks/${stack}/repository/preview`, { Repository: repository, Login: login })
      .catch(({ message }) => ({ Refusal: message }));
    if (mine !== question) return;
    const { Refusal: refusal, Part: part, Code: code } = answer;
    const words =
      part === "Credential" && !login ? NO_ENTRY : code === "invalid_credentials" ? WRONG_ENTRY : refusal;
    variables.draw(answer.Variables ?? {}, true, answer.Text);
    if (refusal && blame(part, words)) {
      plan.replaceChildren();
      return;
    }
    const isKnown = [...model.now.services.values()].some(({ Spec: spec }) => spec.Labels?.[LABEL] === stack);
    plan.replaceChildren(...drawn(answer, isKnown && stack));
    if (!refusal) {
      offer(
        deeds([
          {
            name: `${isKnown ? "Update" : "Deploy"} ${stack}`,
            main: !isKnown,
            act: () =>
              begin(
                stack,
                { ...repository, Path: answer.Path, HostKeys: answer.HostKeys },
                login,
                answer.Builds,
              ),
          },
        ]),
      );
    }
  }

  async function begin(stack, repository, login, builds) {
    const credential = login && { Credential: await keepLogin(stack, login) };
    await api.post(path`/shoal/stacks/${stack}/repository`, { ...repository, ...credential });
    inputs.login.value = "";
    outdate();
    see.querySelector("button").classList.remove("main");
    plan.replaceChildren();
    const extras = (_, address) =>
      !address &&
      element(
        "p",
        { class: "soft" },
        "This stack has no public endpoint. Add a domain on a service page, then commit the lines " +
          "shown there so that the next commit does not remove the domain.",
      );
    started.follow(stack, { extras, look: async () => stateOf(await repositoryOf(api, stack), builds) });
  }

  /** Keep a password or key as a secret of the stack, and return its name. */
  async function keepLogin(stack, login) {
    const name = loginOf(stack);
    const data = base64(`${login}\n`);
    const known = (await api.get("/secrets")).find(({ Spec: spec }) => spec.Name === name);
    if (known) {
      await api.post(`${path`/secrets/${known.ID}/update`}?version=${known.Version.Index}&renew=true`, {
        ...known.Spec,
        Data: data,
      });
    } else {
      await api.post("/secrets/create", { Name: name, Labels: { [LABEL]: stack }, Data: data });
    }
    return name;
  }

  return {
    element: whole,
    focus: () => inputs.url.focus(),
    end() {
      outdate();
      started.end();
    },
  };
}

/** Return a refusal for somebody who has the variables as fields, and not the file. Pure. */
export const refusalText = (refusal) =>
  refusal.replace(
    /; the value comes from .*: set its variables in .env or in the environment$/s,
    ". Set a value under Variables",
  );

/** Return a step with the names that the page's own plans have. */
const stepOf = (step) =>
  Object.fromEntries(Object.entries(step).map(([name, value]) => [name.toLowerCase(), value]));

/** Draw what a commit would do. `known`: the name of the stack, if there is one already. */
function drawn(
  {
    Commit: commit,
    Steps: steps = [],
    Builds: builds = [],
    Warnings: warnings = [],
    Fingerprints: fingerprints = [],
    Refusal: refusal,
  },
  known,
) {
  const planned = steps.map(stepOf);
  return [
    element("h2", {}, refusal ? "This commit cannot be deployed." : `${summaryOf(planned)}.`),
    commit &&
      element(
        "p",
        { class: "soft" },
        "Commit ",
        element("code", {}, commit.ID.slice(0, 7)),
        ": ",
        element("bdi", {}, plain(commit.Subject ?? "")),
      ),
    refusal && element("p", { class: "failed", role: "alert" }, plain(refusalText(refusal))),
    known &&
      element(
        "p",
        {},
        "Stack ",
        element("bdi", {}, plain(known)),
        " already exists. It will be updated and synced from this repository. To create a new stack, " +
          "choose a different name.",
      ),
    ...(refusal ? [] : drawSteps(planned)),
    builds.length > 0 &&
      element(
        "p",
        { class: "soft" },
        `${count(builds.length, "image")} will be built from the repository for ` +
          `${plain(series(builds))}.`,
      ),
    fingerprints.length > 0 &&
      element(
        "details",
        { class: "soft" },
        element("summary", {}, "SSH host keys to be trusted"),
        fingerprints.map((one) => element("p", {}, element("code", {}, plain(one)))),
      ),
    !refusal &&
      element("p", { class: "soft" }, "New commits are deployed automatically, usually within a minute."),
    ...warnings.map((warning) => element("p", { class: "soft warning" }, plain(sentence(warning)))),
  ].filter(Boolean);
}
