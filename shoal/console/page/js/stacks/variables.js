// The fields for the variables in a stack file, such as ${TAG}.

import { element } from "../dom.js";
import { createValueArea } from "../forms/verbatim.js";
import { renew } from "../service/rows.js";
import { looksSecret } from "../service/secrecy.js";
import { plain } from "../words.js";

/** A variable with the value that it has if nothing sets it: ${PORT:-8080}. */
const USUAL = /(?<!\$)(?:\$\$)*\$\{([A-Za-z_]\w*):?-([^{}]*)\}/g;

/**
 * `values`: a Map of the typed values. `draw(asked, whole, text)`: the names, and whether they have a value
 * elsewhere.
 * `whole`: the list is complete. `text`: the file. `kept`: the names that keep their deployed value.
 */
export function createVariables({ values, changed }) {
  const whole = element("div", { class: "variables" });
  let known = {};
  let usual = {};
  let kept = [];

  function field([name, isSet]) {
    const typed = (text) => {
      if (text) values.set(name, text);
      else values.delete(name);
      changed();
    };
    return element(
      "label",
      {},
      element("span", {}, plain(name)),
      createValueArea(values.get(name) ?? "", typed, {
        class: looksSecret(name, values.get(name) ?? "") && "hidden-text",
        "aria-label": plain(name),
        placeholder: kept.includes(name)
          ? "unchanged"
          : isSet && !values.has(name)
            ? "from console environment"
            : usual[name] || "not set",
      }),
    );
  }

  return {
    element: whole,
    draw(asked, isWhole, text = "", keptNames = kept) {
      kept = keptNames;
      usual = Object.fromEntries([...text.matchAll(USUAL)].map(([, name, value]) => [name, value]));
      known = isWhole ? asked : { ...known, ...asked };
      const names = Object.entries(known).sort(([one], [other]) => (one < other ? -1 : 1));
      renew(
        whole,
        [names.map(([name]) => name), usual, kept],
        () => names.length > 0 && [element("h2", {}, "Variables"), names.map(field)],
      );
    },
  };
}
