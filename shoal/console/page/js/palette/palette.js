// The palette: a field above the page that finds everything by its words and opens it. An action opens its
// form on the page of its object.

import { element } from "../dom.js";
import { shortened } from "../words.js";
import { entriesOf, matching } from "./entries.js";

/** Number of entries that are shown. The number of the others is given. */
const MOST = 12;

/** Show the matches for the input in the dialog. `go(address)`: opens a page, and returns a promise. */
export function fillPalette(dialog, input, { model, pages, go }) {
  const list = element("ul", { id: "anything", role: "listbox", "aria-label": "Search results" });
  const said = element("p", { class: "soft", role: "status" });
  let known;
  let entries = [];
  let found = [];
  let at = 0;

  function draw() {
    // Only once, as a large swarm changes with every key press.
    if (!known?.heard) entries = entriesOf((known = model.now), pages);
    found = matching(entries, input.value);
    list.replaceChildren(
      ...found.slice(0, MOST).map((entry, row) =>
        element(
          "li",
          {
            id: `anything-${row}`,
            role: "option",
            "aria-selected": String(row === at),
            onclick: () => open(entry),
          },
          element("b", {}, element("bdi", {}, shortened(entry.name, 60))),
          element("span", { class: "soft" }, element("bdi", {}, shortened(entry.more, 48))),
          element("span", { class: "soft" }, entry.kind),
        ),
      ),
    );
    said.textContent =
      found.length > MOST
        ? `${found.length - MOST} more. Refine your search.`
        : found.length
          ? ""
          : known.heard
            ? "No results"
            : "Loading…";
    input.setAttribute("aria-activedescendant", found.length ? `anything-${at}` : "");
  }

  async function open({ address, press }) {
    dialog.close();
    await go(address);
    if (press) pressed(press);
  }

  input.addEventListener("input", () => {
    at = 0;
    draw();
  });
  input.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const many = Math.min(found.length, MOST);
    if (step && many) {
      at = (at + step + many) % many;
    } else if (event.key === "Enter" && !event.repeat && !event.isComposing && found[at]) {
      open(found[at]);
    } else if (event.key === "Escape") {
      dialog.close();
    } // the browser itself would only clear the field
    else {
      return;
    }
    event.preventDefault();
    if (step) draw();
  });
  for (const [name, value] of Object.entries({
    role: "combobox",
    "aria-controls": "anything",
    "aria-expanded": "true",
  })) {
    input.setAttribute(name, value);
  }
  dialog.append(list, said);
  draw();
  // On a slow line, the words may be typed before there is a swarm.
  const end = model.listen(() => known.heard || draw());
  dialog.addEventListener("close", end);
}

/**
 * Press the button on the page with one of these names, if it asks before it acts. Otherwise it only gets the
 * focus.
 */
function pressed(names) {
  const button = [...document.querySelectorAll("#page .deeds > .buttons > button")].find((one) =>
    names.includes(one.textContent),
  );
  button?.focus();
  if (button?.ariaExpanded === "false") button.click();
}
