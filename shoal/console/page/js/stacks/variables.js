// The fields for the variables in a stack file, such as ${TAG}.

import { element } from "../dom.js";
import { renew } from "../service/rows.js";
import { looksSecret } from "../service/secrecy.js";
import { plain } from "../words.js";
import { LABEL } from "./stacks.js";

const ASKED = /(?<!\$)(?:\$\$)*\$\{?([A-Za-z_]\w*)/g;
/** A variable with the value that it has if nothing sets it: ${PORT:-8080}. */
const USUAL = /(?<!\$)(?:\$\$)*\$\{([A-Za-z_]\w*):?-([^{}]*)\}/g;

/**
 * Return the values with which a stored file was deployed: {TAG: "1.2"}. Pure.
 * Passwords are not stored with the file. They are found in the running services, where the file uses them:
 * `POSTGRES_PASSWORD: ${DB_PASSWORD}`.
 */
export function valuesOf({ Name: stack, Text: text, Variables: known }, services) {
  const own = [...services.values()]
    .filter(({ Spec: spec }) => spec.Labels?.[LABEL] === stack)
    .flatMap(({ Spec: spec }) =>
      (spec.TaskTemplate?.ContainerSpec?.Env ?? []).map((one) => [
        spec.Name.slice(stack.length + 1),
        ...one.split(/=(.*)/s),
      ]),
    );
  const inUse = (name) => {
    const variable = text.match(new RegExp(`([\\w.]+)["']?\\s*[:=]\\s*["']?\\$\\{?${name}(?!\\w)`))?.[1];
    return (own.find(([service, key]) => `${service}_${key}`.replace(/\W/g, "_").toUpperCase() === name) ??
      own.find(([, key]) => key === variable) ??
      [])[2];
  };
  const names = new Set([...text.matchAll(ASKED)].map(([, name]) => name));
  const found = [...names].map((name) => [name, known[name] ?? inUse(name)]);
  return Object.fromEntries(found.filter(([, value]) => value !== undefined));
}

/**
 * `values`: a Map of the typed values. `draw(asked, whole, text)`: the names, and whether they have a value
 * elsewhere.
 * `whole`: the list is complete. `text`: the file.
 */
export function createVariables({ values, changed }) {
  const whole = element("div", { class: "variables" });
  let known = {};
  let usual = {};

  function field([name, isSet]) {
    const typed = ({ target }) => {
      if (target.value) values.set(name, target.value);
      else values.delete(name);
      changed();
    };
    return element(
      "label",
      {},
      element("span", {}, plain(name)),
      element("input", {
        value: values.get(name),
        class: looksSecret(name, values.get(name) ?? "") && "hidden-text",
        spellcheck: "false",
        autocomplete: "off",
        autocapitalize: "off",
        oninput: typed,
        placeholder: isSet && !values.has(name) ? "from console environment" : usual[name] || "not set",
      }),
    );
  }

  return {
    element: whole,
    draw(asked, isWhole, text = "") {
      usual = Object.fromEntries([...text.matchAll(USUAL)].map(([, name, value]) => [name, value]));
      known = isWhole ? asked : { ...known, ...asked };
      const names = Object.entries(known).sort(([one], [other]) => (one < other ? -1 : 1));
      renew(
        whole,
        [names.map(([name]) => name), usual],
        () => names.length > 0 && [element("h2", {}, "Variables"), names.map(field)],
      );
    },
  };
}
