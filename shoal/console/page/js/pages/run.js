// The page that deploys a new application from a template or a Git repository.

import { element } from "../dom.js";
import { isAdmin, mayChange } from "../rights.js";
import { connectionCard } from "../run/connection.js";
import { createAppForm } from "../run/form.js";
import { createRepository } from "../run/repository.js";
import { createStarted } from "../run/started.js";
import { TEMPLATES } from "../run/templates.js";
import { card, pageHeader } from "../ui/layout.js";

/** Offered only to administrators, because the cluster deploys commits with full permissions. */
const GIT = "repository";

/**
 * @param {HTMLElement} root
 * @param {{api: any, model: any, parameters: Record<string, string>}} context
 */
export function show(root, { api, model, parameters }) {
  root.append(pageHeader(element("h1", {}, "Deploy an app")));
  if (!mayChange) {
    root.append(element("p", { class: "soft" }, "You have read-only access to this cluster."));
    return undefined;
  }
  const form = createAppForm({ api, model, onDeployed: showProgress });
  const createProgress = () => createStarted({ api, model, isSecure: form.hasCertificates });
  const progress = createProgress();
  const repository = isAdmin ? createRepository({ api, model, started: createProgress() }) : undefined;
  const sources = [
    ...Object.entries(TEMPLATES).map(([key, { title }]) => [key, title]),
    ...(repository ? [[GIT, "Git repository"]] : []),
  ];
  const buttons = sources.map(([key, title]) =>
    element("button", { type: "button", onclick: () => select(key) }, title),
  );
  const sourceBar = element(
    "div",
    { class: "buttons kinds" },
    buttons,
    element("a", { class: "button", href: "/stacks?deploy=" }, "Stack file"),
  );
  const content = element("div");
  root.append(sourceBar, content);

  /** @param {string} source */
  function select(source) {
    sources.forEach(([key], index) => (buttons[index].ariaPressed = String(key === source)));
    if (repository && source === GIT) {
      content.replaceChildren(repository.element);
      repository.focus();
    } else {
      content.replaceChildren(form.element);
      form.selectTemplate(source);
    }
  }

  /**
   * @param {import("../run/templates.js").Values} values
   * @param {string | undefined} password
   */
  function showProgress(values, password) {
    form.end();
    sourceBar.remove();
    content.replaceChildren(
      element(
        "div",
        { class: "deployed" },
        card("Deployment", progress.element),
        connectionCard(values, password),
        element("a", { class: "button", href: "/run" }, "Deploy another app"),
      ),
    );
    progress.follow(values.name);
    scrollTo(0, 0);
    root.focus({ preventScroll: true });
  }

  select(parameters.from === GIT && repository ? GIT : "image");
  return () => {
    form.end();
    progress.end();
    repository?.end();
  };
}
