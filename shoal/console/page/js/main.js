// The frame of all pages: it chooses the page for an address, and shows the heading and a lost connection.

import { watchAccess } from "./access_watch.js";
import { again } from "./again.js";
import * as api from "./api.js";
import { followRemovals } from "./back.js";
import { deeds } from "./deeds.js";
import { element } from "./dom.js";
import { forgetPageKeys, keys, pageKeys } from "./keys.js";
import { createLive } from "./live.js";
import { createModel } from "./model.js";
import { awaitSignIn, signedIn, signOut } from "./sign_out.js";
import { othersThan } from "./nodes/managers.js";
import { isOfSwarm, ledTeams, mayChange, seesAll, whoText } from "./rights.js";
import { clock, plain } from "./words.js";

const VOLUMES = ["Volumes", "/volumes"];
/** Pages about parts of the swarm that members of teams do not see. */
const OF_ADMINISTRATORS = seesAll ? [] : ["/managers", "/settings", ...(ledTeams.length ? [] : ["/people"])];
const PAGES = [
  ["Map", "/"],
  ["Services", "/services"],
  ["Stacks", "/stacks"],
  ["Nodes", "/nodes"],
  ["Networks", "/networks"],
  VOLUMES,
  ["Secrets", "/secrets"],
  ["Configs", "/configs"],
  ["Events", "/events"],
  ["Audit log", "/audit"],
  ["Managers", "/managers"],
  ["Settings", "/settings"],
].filter(([, address]) => !OF_ADMINISTRATORS.includes(address));
/** Pages about who uses the console: they are at the right of the heading. */
const ASIDE = isOfSwarm
  ? [
      ["Users", "/people"],
      [whoText(), "/account"],
    ].filter(([, address]) => !OF_ADMINISTRATORS.includes(address))
  : [["Sessions", "/browsers"]];
const ROUTES = [
  ["/", "map"],
  ["/services", "services"],
  ["/services/:name", "service"],
  ["/stacks", "stacks"],
  ["/stacks/:name", "stacks"],
  ["/nodes", "nodes"],
  ["/nodes/:name", "node"],
  ["/networks", "networks"],
  ["/volumes", "volumes"],
  ["/secrets", "secrets"],
  ["/configs", "configs"],
  ["/events", "events"],
  ["/audit", "audit"],
  ["/managers", "managers"],
  ["/settings", "settings"],
  ["/run", "run"],
  ["/tasks/:id/terminal", "terminal"],
  ["/browsers", "browsers"],
  ["/people", "people"],
  ["/account", "account"],
];

/** Milliseconds before the page says that another one is being loaded. */
const PATIENCE = 600;

const live = createLive();
const model = createModel({ api, live, goesOn: isOfSwarm });
const root = document.querySelector("#page");
let leave = () => {};
let shown = 0;
let isSignedOut = false;

/** Return {page, parameters} for an address. The parameters include its query. */
function route(address) {
  const words = address.pathname
    .replace(/(?<=.)\/$/, "")
    .split("/")
    .map(decoded);
  for (const [pattern, page] of ROUTES) {
    const wanted = pattern.split("/");
    if (
      wanted.length !== words.length ||
      !wanted.every((word, at) => word.startsWith(":") || word === words[at])
    ) {
      continue;
    }
    const named = wanted.flatMap((word, at) => (word.startsWith(":") ? [[word.slice(1), words[at]]] : []));
    return { page, parameters: Object.fromEntries([...address.searchParams, ...named]) };
  }
  return { page: "", parameters: {} };
}

/** Return the filters for the tasks that a page shows: null if it shows none, and undefined for all. */
function filterTasks({ page, parameters: { name, deploy } }) {
  if (page === "service" || page === "node") return { [page]: [name] };
  if (page === "stacks" && name) return { label: [`com.docker.stack.namespace=${name}`] };
  if (page === "stacks") return deploy === undefined ? undefined : null;
  return ["volumes", "events", "audit"].includes(page) ? null : undefined;
}

/** Decode a part of an address. An invalid encoding is used as it is. */
function decoded(word) {
  try {
    return decodeURIComponent(word);
  } catch {
    return word;
  }
}

async function show() {
  const { page, parameters } = route(new URL(location.href));
  const mine = ++shown;
  const completing = mine > 1 && model.complete();
  const waits = setTimeout(
    () => mine === shown && root.prepend(element("p", { class: "soft opening", role: "status" }, "Loading…")),
    PATIENCE,
  );
  const module = OF_ADMINISTRATORS.includes(location.pathname)
    ? { show: showClosed }
    : page
      ? await loaded(`pages/${page}.js`).catch(() => ({ show: showLost }))
      : { show: showNothing };
  await completing;
  clearTimeout(waits);
  if (mine !== shown) return;
  leave();
  forgetPageKeys();
  root.replaceChildren();
  drawHeading(parameters);
  leave = module.show(root, { model, api, live, go, parameters, keys: pageKeys }) ?? (() => {});
}

/**
 * Load a module. The first page came in one file with this one (console/modules.py). Browsers remember that a
 * file was lost, so each attempt has another address.
 */
async function loaded(file) {
  return (
    globalThis.joined?.[`js/${file}`] ??
    again((attempt) => import(`./${file}${attempt ? `?${attempt}` : ""}`))
  );
}

/** Only a reload makes all browsers forget that a file was lost. */
function showLost(place) {
  place.append(
    element("h1", {}, "Failed to load page"),
    element("p", { class: "soft" }, "The connection to the console server was lost or is too slow."),
    element("button", { class: "main", onclick: () => location.reload() }, "Reload"),
  );
}

function showNothing(place) {
  place.append(element("h1", {}, "Page not found"), element("a", { href: "/" }, "Go to map"));
}

function showClosed(place) {
  place.append(element("h1", {}, "Administrator access required"), element("a", { href: "/" }, "Go to map"));
}

/** Open another page of the console. Returns a promise that ends when it is shown. */
function go(address) {
  history.pushState(null, "", address);
  scrollTo(0, 0);
  return show();
}

/** Load the palette after the first page, so that it does not delay that. */
const loadPalette = () => loaded("palette/palette.js");
let palette = new Promise((done) => addEventListener("load", () => setTimeout(done, 500))).then(loadPalette);
palette.catch(() => {}); // it is loaded again when it is needed

/** Open the field at once, so that typed text is not lost while the rest is loaded. */
async function findAnything() {
  if (document.querySelector("dialog[open]")) return;
  const input = element("input", {
    type: "search",
    placeholder: "web, 8080, drain w1, web logs…",
    "aria-label": "Search",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
  });
  const dialog = element(
    "dialog",
    {
      class: "palette",
      "aria-label": "Search",
      onclose: () => dialog.remove(),
      onclick: (event) => event.target === dialog && dialog.close(),
    },
    input,
  );
  document.body.append(dialog);
  dialog.showModal();
  palette = palette.catch(loadPalette);
  await model.complete();
  const { fillPalette } = await palette.catch(() => ({
    fillPalette: () =>
      dialog.append(element("p", { class: "failed" }, "Failed to load search. Reload the page.")),
  }));
  fillPalette(dialog, input, { model, pages: [...PAGES, ...ASIDE], go });
}

const linkTo = ([name, address]) => element("a", { href: address }, element("bdi", {}, plain(name)));
const pages = PAGES.map(linkTo);
const aside = ASIDE.map(linkTo);
const links = [...pages, ...aside];
const nav = document.querySelector("nav");
const more = element(
  "button",
  {
    class: "plain more",
    type: "button",
    "aria-expanded": "false",
    onclick: () => openPages(!nav.classList.contains("open")),
  },
  "More",
);
nav.append(...pages, more);
document
  .querySelector("#touch")
  .before(
    element("button", { class: "find", onclick: findAnything }, "Search", element("kbd", {}, "Ctrl K")),
    ...aside,
    isOfSwarm
      ? element("button", { class: "plain sign-out", onclick: signOutOrReport }, "Sign out")
      : element("span", { class: "who", title: "Current user" }, element("bdi", {}, plain(whoText()))),
  );

/** The header has no room for an error, so it appears at the foot of the page. */
function signOutOrReport() {
  document.querySelector("#gone .failed-sign-out")?.remove();
  signOut(api).catch((error) => {
    const dismiss = element("button", { onclick: () => line.remove() }, "Dismiss");
    const text = element("span", { class: "failed" }, plain(error.message));
    const line = element("p", { class: "failed-sign-out" }, text, dismiss);
    document.querySelector("#gone").append(line);
  });
}

/** Show all pages on a phone, or only the first ones. */
function openPages(isOpen) {
  nav.classList.toggle("open", isOpen);
  more.setAttribute("aria-expanded", String(isOpen));
  more.textContent = isOpen ? "Less" : "More";
}

/** Update the navigation. Its links are kept, and with them the focus. */
function drawHeading({ name }) {
  const here = `/${location.pathname.split("/")[1]}`;
  for (const link of links) {
    if (link.getAttribute("href") === here) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  openPages(false);
  const page = links.find((link) => link.ariaCurrent)?.textContent ?? "";
  document.title = [name && plain(name), here === "/" ? "" : page, "Shoal"].filter(Boolean).join(" · ");
}

/** Offer to sign in again in another tab, so that what was typed on this page stays. */
async function drawSignedOut() {
  // A request may have been under way while this browser got a new session, with a new password.
  if (isSignedOut || (await signedIn()) !== "" || isSignedOut) return;
  isSignedOut = true;
  model.stop();
  document.documentElement.classList.add("lost");
  document.querySelector("#touch").textContent = "";
  const section = document.querySelector("#lost");
  section.hidden = false;
  section.replaceChildren(
    element("h1", {}, "Signed out"),
    element(
      "p",
      { class: "soft" },
      "Your session expired or was revoked. Sign in from a new tab to continue without losing your input.",
    ),
    element("a", { class: "button main", href: "/", target: "_blank" }, "Sign in"),
  );
  awaitSignIn(() => {
    isSignedOut = false;
    drawTouch(model.now); // the model only tells what has changed, and may be as out of touch as before
    live.tryNow();
    model.start();
  });
}

function drawTouch({ touch, name, heard, why, leaderless, nodes }) {
  if (isSignedOut) return;
  const lost = touch === "lost";
  const section = document.querySelector("#lost");
  const place = document.querySelector("#touch");
  const from = element("span", {}, `from ${plain(name)}`);
  const words = { reading: [""], live: ["Live ", from], lost: [heard ? `Last updated ${clock(heard)}` : ""] }[
    touch
  ];
  const text = words.map((part) => part.textContent ?? part).join("");
  document.documentElement.classList.toggle("lost", lost);
  if (place.textContent !== text) place.replaceChildren(...words);
  place.title = text;
  const reason = heard ? `${why} Showing data as of ${clock(heard)}.` : why;
  if (section.hidden === !lost && (!lost || section.querySelector("p").textContent === reason)) return;
  // The swarm's own console goes on through another manager by itself.
  const [other] = isOfSwarm || leaderless ? [] : othersThan(name, nodes);
  section.hidden = !lost;
  section.replaceChildren(
    element("h1", {}, `Lost connection to ${plain(name) || "the cluster"}`),
    element("p", { class: "soft" }, reason),
    other
      ? element(
          "p",
          { class: "soft" },
          `${plain(other.name)} is also a manager. Connect to it over SSH, or start a new console: `,
          element("code", {}, plain(other.command)),
        )
      : "",
    deeds(
      [
        other?.address && { name: `Connect via ${other.name}`, main: true, act: () => goOn(other) },
        {
          name: "Retry now",
          act: async () => {
            live.tryNow();
            model.start();
          },
        },
      ],
      true,
    ),
  );
}

async function goOn({ address }) {
  await api.post("/through", { address });
  model.start();
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href^='/']");
  if (!link || link.target || event.button || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  go(link.getAttribute("href"));
});
document.addEventListener("click", (event) => {
  if (event.defaultPrevented || !event.target.closest(".skip")) return; // the map handles this link itself
  event.preventDefault(); // the address with #page would draw the page again
  root.focus();
});
addEventListener("popstate", show);
addEventListener("signed-out", drawSignedOut);
/** Keep the edited field and its result visible above a phone's keyboard. */
addEventListener("resize", () => {
  const field = document.activeElement;
  if (!matchMedia("(pointer: coarse)").matches || !field.matches("input, textarea")) return;
  field.closest(".asked")?.scrollIntoView({ block: "nearest" });
  field.scrollIntoView({ block: field.type === "search" ? "start" : "nearest" });
});
document.addEventListener("keydown", (event) => {
  if (
    event.key?.toLowerCase() !== "k" ||
    !(event.ctrlKey || event.metaKey) ||
    event.altKey ||
    event.shiftKey ||
    event.target.closest(".terminal")
  ) {
    return;
  } // a shell uses Ctrl-K itself
  event.preventDefault();
  findAnything();
});
keys({ "/": ["Search (also Ctrl+K)", findAnything] });
keys(
  Object.fromEntries(
    [...PAGES.filter((page) => page === VOLUMES), ...PAGES.filter((page) => page !== VOLUMES)]
      .slice(0, 10)
      .map(([name, address], at) => [String(at), [name, () => go(address)]]),
  ),
);
if (mayChange) followRemovals(api, live);
if (isOfSwarm || !seesAll) watchAccess(api, model);
model.listen(drawTouch);
model.start(filterTasks(route(new URL(location.href))));
show();
