// A shell in a task's container. The terminal emulator is a separate library, which an installation may lack.

import { path } from "../api.js";
import { element } from "../dom.js";
import { nodeName, taskName } from "../model.js";
import { mayChange, whyNot } from "../rights.js";
import { ranAt } from "../service/places.js";
import { plain } from "../words.js";

const COLOURS = {
  light: {
    background: "#f5f7f8",
    foreground: "#13201f",
    cursor: "#13201f",
    cursorAccent: "#f5f7f8",
    selectionBackground: "#bcd0ce",
  },
  dark: {
    background: "#0c1315",
    foreground: "#e3ecea",
    cursor: "#e3ecea",
    cursorAccent: "#0c1315",
    selectionBackground: "#37514f",
  },
};

export function show(root, { model, parameters, go }) {
  const title = element("h1");
  const place = element("div", { class: "shell" });
  const said = element("p", { class: "soft", role: "status" });
  root.append(title, place, said);
  let was;
  const draw = (now) => {
    const task = now.tasks.get(parameters.id);
    was = task ?? was;
    title.replaceChildren(
      element("bdi", {}, task ? plain(taskName(now, task)) : parameters.id),
      task ? element("span", { class: "soft" }, ` on ${plain(nodeName(now, task.node))}`) : "",
    );
  };
  draw(model.now);
  const ending = [model.listen(draw)];
  open(place, said, parameters.id, model, ending, () =>
    go(path`/tasks/${successor(model.now, was) ?? parameters.id}/terminal`),
  );
  return () => ending.forEach((end) => end());
}

/** Return the task that now runs in the slot of this one. */
const successor = (now, was) =>
  was &&
  ranAt(
    was,
    [...now.tasks.values()].filter((task) => task.service === was.service),
  ).findLast((task) => task.state === "running" && task.desired === "running")?.id;

async function open(place, said, id, model, ending, again) {
  let made;
  try {
    made = mayChange && (await emulator(place));
  } catch {
    made = false;
  }
  if (!made) {
    const why = mayChange
      ? "The web terminal is not installed."
      : `${whyNot}, the web terminal is unavailable.`;
    const command = element("code");
    const name = (now) => {
      const task = now.tasks.get(id);
      command.textContent = `shoal exec -it ${task ? plain(taskName(now, task)) : id} sh`;
    };
    name(model.now);
    ending.push(model.listen(name));
    place.hidden = true;
    said.replaceChildren(why, " To open a shell from the CLI, run: ", command);
    return;
  }
  const { terminal, fit } = made;
  const query = new URLSearchParams({ task: id, rows: terminal.rows, columns: terminal.cols });
  const socket = new WebSocket(`${location.origin.replace("http", "ws")}/terminal?${query}`);
  const letters = new TextEncoder();
  socket.binaryType = "arraybuffer";
  const send = (what) => socket.readyState === WebSocket.OPEN && socket.send(what);
  const sizes = new ResizeObserver(() => fit.fit());
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") end(JSON.parse(data).ended);
    else terminal.write(new Uint8Array(data));
  };
  socket.onclose = () => end("Connection to the console was lost.");
  terminal.onData((text) => send(letters.encode(text)));
  terminal.onBinary((text) => send(Uint8Array.from(text, (letter) => letter.charCodeAt(0))));
  terminal.onResize(({ rows, cols }) => send(JSON.stringify({ rows, columns: cols })));
  sizes.observe(place);
  ending.push(() => {
    socket.onclose = null;
    socket.close();
    sizes.disconnect();
    terminal.dispose();
  });
  terminal.focus();

  function end(words) {
    if (said.textContent) return;
    terminal.options.disableStdin = true;
    terminal.options.cursorBlink = false;
    said.append(words, " ", element("button", { onclick: again }, "Reconnect"));
  }
}

/** Load the emulator. Raises an error if the installation has none. */
async function emulator(place) {
  allowStyles();
  const [{ Terminal }, { FitAddon }] = await Promise.all([
    import("/vendor/xterm.mjs"),
    import("/vendor/addon-fit.mjs"),
    styles(),
  ]);
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const theme = () => COLOURS[dark.matches ? "dark" : "light"];
  const terminal = new Terminal({
    theme: theme(),
    fontFamily: "ui-monospace, monospace",
    fontSize: 14,
    scrollback: 10000,
    cursorBlink: false,
    minimumContrastRatio: 4.5,
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(place);
  terminal.attachCustomKeyEventHandler((event) => !copies(event, terminal) && !leaves(event));
  terminal.textarea.title = "Press Ctrl+F6 to move focus out of the terminal";
  dark.addEventListener("change", () => {
    terminal.options.theme = theme();
  });
  fit.fit();
  return { terminal, fit };
}

/** Ctrl-C copies selected text. Without a selection, the program gets it. */
function copies(event, terminal) {
  const asked =
    event.type === "keydown" &&
    event.key.toLowerCase() === "c" &&
    (event.ctrlKey || event.metaKey) &&
    terminal.hasSelection();
  if (!asked) return false;
  navigator.clipboard?.writeText(terminal.getSelection());
  terminal.clearSelection();
  event.preventDefault();
  return true;
}

/** Leave the terminal with Ctrl-F6. All other keys go to the shell, also Tab. */
function leaves(event) {
  if (event.key !== "F6" || !event.ctrlKey) return false;
  event.preventDefault();
  if (event.type === "keydown") document.querySelector("header a").focus();
  return true;
}

const styles = () =>
  new Promise((done, failed) => {
    if (document.querySelector("link[href='/vendor/xterm.css']")) return done();
    document.head.append(
      element("link", { rel: "stylesheet", href: "/vendor/xterm.css", onload: done, onerror: failed }),
    );
  });

/**
 * Let the emulator set styles: its <style> elements get the nonce of the page's policy, and style="" is
 * replaced by properties.
 */
let allowed = false;
function allowStyles() {
  if (allowed) return;
  allowed = true;
  const create = document.createElement.bind(document);
  const { nonce } = document.querySelector("script[nonce]");
  document.createElement = (name, options) => {
    const made = create(name, options);
    if (name === "style") made.nonce = nonce;
    if (name === "span") {
      made.setAttribute = (key, value) =>
        key === "style"
          ? (made.style.cssText = value)
          : HTMLElement.prototype.setAttribute.call(made, key, value);
    }
    return made;
  };
}
