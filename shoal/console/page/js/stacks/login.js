// The login for private images. The command line has it from `docker login`; at the swarm's own console it is
// typed.

import { element } from "../dom.js";

/**
 * `value()`: {registry, user, password}, or undefined if nothing was typed. It is sent with the file, and
 * kept nowhere else.
 */
export function createLogin() {
  const field = (name, attributes) =>
    element("input", {
      name,
      spellcheck: "false",
      autocomplete: "off",
      autocapitalize: "off",
      ...attributes,
    });
  // With "new-password", browsers do not fill in the password for the console.
  const registry = field("registry", { placeholder: "docker.io" });
  const user = field("user");
  const password = field("token", { type: "password", autocomplete: "new-password" });
  const rows = [
    ["Registry", registry],
    ["Username", user],
    ["Password or token", password],
  ];
  return {
    element: element(
      "details",
      { class: "variables" },
      element("summary", {}, "Registry credentials"),
      rows.map(([name, input]) => element("label", {}, element("span", {}, name), input)),
    ),
    value: () =>
      user.value && password.value
        ? { registry: registry.value.trim(), user: user.value.trim(), password: password.value }
        : undefined,
  };
}
