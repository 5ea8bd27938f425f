// The buttons that change the swarm. Each one first shows what it will do, and later the daemon's refusal
// beside it.

import { element } from "./dom.js";
import { mayChange } from "./rights.js";
import { paced } from "./service/rows.js";
import { plain } from "./words.js";

/** Milliseconds after which a running action is reported as slow. */
const PATIENCE = 1000;

/** Press the button of this name if it asks before it acts: the address of a page may name one. */
export function pressAsked(place, name) {
  [...place.querySelectorAll("button")].find((one) => one.textContent === name && one.ariaExpanded)?.click();
}

/**
 * Return a row of buttons, with the form of the pressed one below.
 *
 * Each is {name, main, ask}. `ask(renew)` is called at the press, and returns
 * - fields: elements to fill in, if any. Call renew() if something else than their input changes the plan.
 * - plan(): {will, name, danger}: the effect in a sentence or elements, and the text of the button that
 * confirms it. Without `name`, the action is impossible in this form. `danger`: the action is destructive
 * or risky. It is called again after each change of the swarm, as others may be at work.
 * - act(): performs the action, and returns a promise. Its result is shown, if there is one.
 *
 * `danger`: for destructive actions, which come last. {name, act, title} acts at once: only for
 * harmless actions with a clear name. `of`: the object, for screen readers, if other buttons on the page have
 * the same name.
 *
 * A second press of Enter has no effect: the focus is first on "Cancel", or in a field, where Enter only
 * works after something was typed. Without buttons, the row is empty, as it is with --read-only, unless `may`
 * says that the actions do not change the swarm.
 */
export function deeds(choices, may = mayChange) {
  const row = element("div", { class: "buttons" });
  const panel = element("form", { class: "asked", hidden: true });
  const said = element("p", { role: "status", hidden: true });
  const whole = element("div", { class: "deeds" }, row, panel, said);
  if (!may) return whole;
  let forget = () => {}; // ends what follows the swarm for the open question
  row.append(
    ...choices.filter(Boolean).map((choice) => {
      const button = element(
        "button",
        {
          type: "button",
          class: choice.main ? "main" : choice.danger && "danger",
          title: choice.title,
          "aria-label": choice.of && plain(`${choice.name}, ${choice.of}`),
          "aria-expanded": choice.ask && "false",
          "data-at-once": !choice.ask,
        },
        plain(choice.name),
      );
      button.addEventListener("click", () =>
        choice.ask ? open(button, choice) : perform(button, choice.act),
      );
      return button;
    }),
  );

  function open(button, choice) {
    const isOpen = button.getAttribute("aria-expanded") === "true";
    close();
    if (isOpen) return;
    button.setAttribute("aria-expanded", "true");
    const will = element("p", { "aria-live": "polite" });
    const go = element("button", { class: "main" });
    const asked = choice.ask(() => will.isConnected && renew());
    const leave = element(
      "button",
      {
        type: "button",
        onclick: () => {
          close();
          button.focus();
        },
      },
      "Cancel",
    );
    function renew() {
      const { will: sentence, name, danger } = asked.plan();
      const fresh = element("p", {}, sentence);
      if (fresh.textContent !== will.textContent) will.replaceChildren(...fresh.childNodes);
      go.textContent = plain(name || choice.name);
      go.disabled = !name;
      go.className = danger ? "danger" : "main";
    }
    panel.replaceChildren(...(asked.fields ?? []), will, element("div", { class: "buttons" }, go, leave));
    const field = panel.querySelector("select, textarea, input:not([type=checkbox], [hidden])");
    let isTyped = false;
    panel.oninput = () => {
      isTyped = true;
      renew();
    };
    panel.onsubmit = (event) => {
      event.preventDefault();
      perform(go, asked.act, () => {
        close();
        button.focus();
      });
    };
    panel.onkeydown = (event) => {
      if (event.key === "Escape") leave.click();
      if (event.key === "Enter" && event.target.matches("input, textarea") && !isTyped) {
        event.preventDefault();
      }
    };
    const heed = paced(() => {
      if (!panel.isConnected) forget();
      else if (!go.ariaDisabled) renew();
    });
    addEventListener("news", heed);
    forget = () => removeEventListener("news", heed);
    panel.hidden = false;
    renew();
    (field ?? leave).focus();
    field?.select?.(); // what is typed replaces the value, as after Tab: "4" shall not make 43 of 3
  }

  function close() {
    forget();
    for (const button of row.children) if (button.ariaExpanded) button.setAttribute("aria-expanded", "false");
    panel.hidden = true;
    panel.replaceChildren(); // the typed text may be a secret
    say("");
  }

  /** Disabled buttons would lose the focus. */
  async function perform(button, act, done = () => {}) {
    if (button.ariaDisabled) return;
    say("");
    button.ariaDisabled = "true";
    const slow = setTimeout(() => say("Working…"), PATIENCE);
    try {
      const outcome = await act();
      done();
      say(outcome ?? "");
    } catch (refused) {
      say(refused.message, true);
    } finally {
      clearTimeout(slow);
    }
    button.ariaDisabled = null;
  }

  function say(text, failed = false) {
    said.className = failed ? "failed" : "soft";
    said.textContent = plain(text);
    said.hidden = !text;
  }

  return whole;
}
