// The texts above or beside the map: problems, what will be one, current changes and, on a large screen, the
// latest events. Unchanged entries are not drawn again, as they may have the focus.

import { deeds } from "../deeds.js";
import { drawn, element, keepFocus } from "../dom.js";
import { mayChange } from "../rights.js";
import { renew } from "../service/rows.js";
import { clock, count, plain, when } from "../words.js";
import { mark } from "./marks.js";
import { SHOWN, moreOf } from "./troubles.js";

/** Return the mark of a state in the size of the text. */
export function picture(state, size = 16) {
  const path = drawn("path", { class: `tile ${state}`, d: mark(state, size) });
  return drawn(
    "svg",
    { class: "mark", viewBox: `-2 -2 ${size + 4} ${size + 4}`, "aria-hidden": "true" },
    path,
  );
}

/** `fixOf`: from createFixes. */
export function createPanel(fixOf) {
  const troubles = createSection("troubles", fixOf);
  const soon = createSection("soon", fixOf);
  const changes = createSection("changes", fixOf);
  const lately = element("section", { class: "lately" });
  const news = element("p", { class: "heard", role: "status" });
  const notes = element("div", { class: "soft notes" });
  troubles.element.append(notes);
  let known;
  let told = "";
  soon.element.hidden = changes.element.hidden = lately.hidden = true; // a heading without entries is hidden

  /** Only announce new entries, not those that existed when the page opened. */
  function announce(entries) {
    const fresh =
      known &&
      entries
        .filter(({ key }) => !known.has(key))
        .map(({ title }) => title)
        .join(". ");
    known = new Set(entries.map(({ key }) => key));
    if (fresh) news.textContent = plain(fresh);
  }

  return {
    element: element(
      "div",
      { class: "panel" },
      troubles.element,
      soon.element,
      changes.element,
      lately,
      news,
    ),
    draw({ troubles: needs, soon: comes, notes: known, changes: goes, summary, steps, now }) {
      announce(needs);
      troubles.draw(
        needs.length ? count(needs.length, "problem") : summary.title,
        needs,
        needs.length ? [] : summary.lines,
        mayChange && !needs.length && summary.begin,
      );
      troubles.element.classList.toggle("well", !needs.length);
      renew(notes, known, () =>
        known.map(({ title, why, actions }) => {
          const place = actions.find((action) => action.go);
          return element(
            "p",
            {},
            place ? element("a", { href: place.go }, plain(title)) : plain(title),
            why.length > 0 && `: ${why.map((text) => plain(text.telling ?? text)).join(" ")}`,
          );
        }),
      );
      soon.element.hidden = !comes.length;
      soon.draw("Upcoming problems", comes, []);
      changes.element.hidden = !goes.length;
      changes.draw(count(goes.length, "change in progress", "changes in progress"), goes, []);
      const lines = steps.map(({ at, text }) => [
        now - at < 86_400_000 ? clock(at) : when(at, now),
        plain(text),
      ]);
      if (told === (told = JSON.stringify(lines))) return;
      lately.hidden = !lines.length;
      lately.replaceChildren(
        ...lines.map(([at, text], first) =>
          element(
            "div",
            {},
            !first && element("h2", {}, "Recent events"),
            element("p", {}, element("time", {}, at), element("bdi", { dir: "ltr" }, text)),
          ),
        ),
      );
    },
  };
}

function createSection(name, fixOf) {
  const heading = element("h1");
  const lines = element("div", { class: "soft" });
  const list = element("ul");
  const more = element("p", { class: "soft more" });
  const shown = new Map();
  const all = element("button", {
    class: "plain",
    type: "button",
    onclick: () => {
      isWhole = !isWhole;
      again();
    },
  });
  let isWhole = false;
  let again = () => {};

  function draw(title, entries, said, begin) {
    again = () => draw(title, entries, said, begin);
    say(heading, title);
    renew(lines, [said, begin], () => [
      said.map((line) => element("p", {}, line)),
      begin &&
        element("p", { class: "begin" }, element("a", { class: "button", href: begin.go }, begin.label)),
    ]);
    keepFocus(list, () => drawEntries(isWhole ? entries : entries.slice(0, SHOWN)));
    const { number, named } = moreOf(entries, isWhole ? entries.length : SHOWN);
    more.hidden = entries.length <= SHOWN;
    all.textContent = isWhole ? "Show less" : "Show all";
    renew(more, [number, named, isWhole], () =>
      isWhole
        ? [all]
        : [
            `${number} more: `,
            named.map(({ title: words, go }, at) => [
              at > 0 && ", ",
              go ? element("a", { href: go }, plain(words)) : plain(words),
            ]),
            number > named.length && " …",
            " ",
            all,
          ],
    );
  }

  function drawEntries(few) {
    const keys = new Set(few.map(({ key }) => key));
    for (const [key, entry] of shown) {
      if (!keys.has(key)) {
        entry.element.remove();
        shown.delete(key);
      }
    }
    for (const [at, entry] of few.entries()) {
      if (!shown.has(entry.key)) shown.set(entry.key, createEntry(fixOf));
      const { element: item, draw: redraw } = shown.get(entry.key);
      redraw(entry);
      if (list.children[at] !== item) list.insertBefore(item, list.children[at]);
    }
  }

  return { element: element("section", { class: name }, heading, lines, list, more), draw };
}

function say(place, text) {
  if (place.textContent !== plain(text)) place.textContent = plain(text);
  return text;
}

/** Draw actions. A button stays as long as its text does, and always performs the latest action. */
export function createActions(fixOf) {
  const actions = element("div");
  let now = [];
  let shown;

  function draw(latest) {
    now = latest;
    const text = JSON.stringify(
      now.map(({ label, main, go, command, fix }) => [label, main, go, command, fix]),
    );
    if (shown === text) return;
    shown = text;
    const doing = now.flatMap(({ label, main, fix }, at) =>
      fix ? [{ name: label, main, ...fixOf(() => now[at]) }] : [],
    );
    const going = now
      .filter((action) => action.go)
      .map(({ label, go }) => element("a", { class: "button", href: go }, plain(label)));
    const typed = now
      .filter((action) => action.command !== undefined)
      .map(({ label, command }) =>
        element(
          "p",
          { class: "soft" },
          plain(command ? `${label}: ` : label),
          command && element("code", {}, plain(command)),
        ),
      );
    const buttons = deeds(doing);
    const row =
      buttons.querySelector(".buttons") ?? buttons.appendChild(element("div", { class: "buttons" }));
    row.append(...going);
    actions.replaceChildren(...typed, ...(row.children.length ? [buttons] : []));
  }

  return { element: actions, draw };
}

/** Draw an entry. Only the changed parts are drawn again. */
function createEntry(fixOf) {
  const title = element("b");
  const why = element("p", { class: "soft" });
  const steps = element("div", { class: "steps" });
  const actions = createActions(fixOf);
  const sign = element("div");
  const item = element("li", {}, sign, element("div", {}, title, why, steps, actions.element));
  const before = {};
  const parts = {
    mark: (state) => sign.replaceChildren(picture(state)),
    title: (text) => say(title, text),
    why: (texts) =>
      why.replaceChildren(
        ...texts.flatMap((text) => [
          text.telling === undefined
            ? plain(text)
            : element("span", { class: "telling" }, plain(text.telling)),
          " ",
        ]),
      ),
    steps: (states = []) =>
      steps.replaceChildren(
        ...states.map((state) => picture({ done: "serves", now: "half", next: "starts" }[state], 12)),
      ),
  };

  return {
    element: item,
    draw(entry) {
      actions.draw(entry.actions);
      steps.className = `steps h${entry.hue}`;
      for (const [name, redraw] of Object.entries(parts)) {
        const text = JSON.stringify(entry[name]);
        if (before[name] !== text) redraw(entry[name]);
        before[name] = text;
      }
    },
  };
}
