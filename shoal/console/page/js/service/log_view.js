// The live log of a service: of all its tasks, of one slot, or of its HTTP requests. It can be searched, also
// in lines that the page does not have, opened at a given time, paused and downloaded.

import { element } from "../dom.js";
import { count, plain } from "../words.js";
import { lineElement } from "./log_line.js";
import { LogLines, hasWords, keyOf, readable, wordsOf } from "./log_lines.js";
import { createLogList } from "./log_list.js";
import { createStreams } from "./log_streams.js";
import { createLookingBack } from "./looking_back.js";
import { createNearLines } from "./near_lines.js";
import { createOlderLines } from "./older_lines.js";
import { renewAloud } from "./rows.js";

/** Lines of each task that are read at first, which is quick. */
const TAIL = 500;
/** Lines on the page at a time. More lines are kept in memory, and searched. */
const SHOWN = 1500;
/** Lines on the page while the user looks further back, and by how many `Load older` moves them. */
const SHOWN_BACK = 6000;
const BACK = 5000;
/** Lines that are read at once after a jump to a time. */
const PAGE = 1000;
/** Milliseconds without a key press before words that no line has are searched in older lines. */
const PAUSE = 700;
/** Selects the request log in place of a task ID. */
const REQUESTS = "requests";

/**
 * `service`: its ID; `name`: its name. `nameOf(task, node)`: the name for a line's task. `lives(task)`: true
 * if the task may write more. `removed`: true for the retained log of a removed service. With `services()`, it
 * combines the logs of these IDs, and the user chooses among services instead of tasks.
 */
export function createLogView({ live, service, services, name, nameOf, lives, choose, removed }) {
  /**
   * The chosen task, or "" for all; and the tasks whose lines the log has: this one and those that it
   * replaced.
   */
  let task = "";
  let followed = [];
  let isPaused = false;
  /** The last line on the page if the user looks further back; undefined at the newest. */
  let last;
  /** The number of the first line that is not on the page yet. Lines arrive faster than a browser draws. */
  let undrawn = 0;
  let waitsForFrame = false;
  /** False if a new line belongs between others, so that all have to be drawn again. */
  let inOrder = true;
  /** Tasks that have ended, and the IDs of those that have a line in the log. */
  let ends = [];
  let marked = new Set();
  let pausing;
  /** After a jump to a time: {hasMore, until, isReading, end}. The log is then paged, not followed. */
  let jump;

  // -- parts of the view --
  const choice = element("select", {
    "aria-label": services ? "Filter by service" : "Filter by task",
    hidden: removed,
    onchange: () => choose(choice.value),
  });
  const search = element("input", {
    type: "search",
    placeholder: "Search logs",
    "aria-label": "Search logs",
    oninput: find,
    onkeydown: (event) => {
      if (event.key === "Enter") findOlder();
    },
  });
  const hold = element(
    "button",
    { hidden: removed, onclick: () => (isPaused ? resume() : pause()) },
    "Pause",
  );
  const status = element("span", { class: "soft", role: "status" });
  const further = element(
    "button",
    { class: "plain", hidden: true, onclick: findOlder },
    "Search older logs",
  );
  const toOlder = element("button", { class: "plain older", hidden: true, onclick: showOlder }, "Load older");
  const toNewer = element("button", { class: "plain older", hidden: true, onclick: showNewer }, "Load newer");
  const list = createLogList({
    elementsOf,
    choose: (match) => {
      near.toggle(match, task === REQUESTS ? source() : {});
      redrawAt(match);
    },
  });
  const save = element("button", { onclick: download }, "Download");
  const time = element("input", {
    type: "datetime-local",
    required: true,
    min: "2000-01-01T00:00",
    max: "2099-12-31T23:59",
    "aria-label": "Date and time",
  });
  const jumpForm = element(
    "form",
    { hidden: removed, onsubmit: jumpToTime },
    time,
    element("button", {}, "Go to time"),
  );
  const bar = element("div", { class: "bar" }, choice, search, jumpForm, hold, save, status, further);
  const whole = element("section", { class: "card log", id: "log" }, bar, toOlder, list.element, toNewer);

  // -- where lines come from --
  const lines = new LogLines();
  const streams = createStreams({ live, hear, fail: say, isKnown, lives, removed });
  const older = createOlderLines({ live, lines, tail: TAIL });
  const back = createLookingBack({ live, changed: draw });
  const near = createNearLines({ live, changed: redrawAt, fail: say });

  function isKnown(item) {
    const text = readable(item.text);
    return lines.lines.some((line) => line.at === item.at && line.task === item.task && line.text === text);
  }

  /** Return the parameter that selects the log. */
  function source() {
    if (services) return task ? { service: task } : { services: services() };
    if (task === REQUESTS) return { service, requests: true };
    return followed.length === 1 && task ? { task } : { service };
  }

  const isMixed = () => Boolean(services) || !task || task === REQUESTS;

  /** True for lines of the chosen task and those that it replaced. Our own lines belong to every log. */
  const belongs = (item) => isMixed() || !item.task || followed.includes(item.task);

  function watch(id) {
    choice.value = task = id;
    followed = [id];
    time.value = "";
    const hasJumped = Boolean(jump);
    clear();
    streams.open(source(), TAIL);
    if (hasJumped) resume();
    else draw();
  }

  function clear() {
    jump?.end();
    jump = undefined;
    marked = new Set();
    last = undefined;
    lines.clear();
    for (const part of [back, near, older]) part.leave();
    streams.close();
  }

  // -- jumping to a time --
  function jumpToTime(event) {
    event.preventDefault();
    const since = new Date(time.value).toISOString();
    clear();
    older.startAt(since);
    readPage(since, () => {
      draw();
      list.toStart();
    });
    pause();
    draw();
  }

  function readPage(since, show) {
    const page = (jump = { hasMore: false, isReading: true });
    page.end = live.subscribe(
      "after",
      { ...source(), since, most: PAGE },
      (items) => {
        page.hasMore = items.length >= PAGE;
        page.until = items.at(-1)?.at;
        const known = new Set(lines.lines.map(keyOf));
        lines.add(items.filter((item) => belongs(item) && !known.has(keyOf(item))));
        markEnds();
        show();
      },
      ({ status: code, message }) => {
        page.isReading = false;
        tell();
        if (code !== 200) say(message);
      },
    );
  }

  function showNewer() {
    const isAtEnd = !last || last === matching().at(-1);
    if (!jump?.hasMore || !isAtEnd) return move(BACK);
    readPage(jump.until, () => {
      last = matching().at(-1);
      draw();
    });
    tell();
  }

  // -- new lines --
  function hear(items) {
    inOrder = lines.add(items) && inOrder;
    if (!waitsForFrame) requestAnimationFrame(grow);
    waitsForFrame = true;
  }

  /** Add the lines that arrived since the last frame. */
  function grow() {
    waitsForFrame = false;
    markEnds();
    if (isPaused) return tell();
    if (!inOrder) return draw();
    const words = wanted();
    const drawn = lines.lines.findLastIndex((line) => line.number < undrawn) + 1;
    const fresh = lines.lines.slice(drawn).filter((line) => hasWords(line, words));
    list.append(fresh.slice(-SHOWN), { most: SHOWN });
    undrawn = lines.next;
    tell();
  }

  /** Insert a line where a task has ended. */
  function markEnds() {
    const oldest = lines.lines[0]?.at;
    const isLoaded = (at) => oldest && at >= oldest && !(jump?.hasMore && at > jump.until);
    const fresh = ends.filter(({ id, at }) => isLoaded(at) && !marked.has(id) && belongs({ task: id }));
    if (!fresh.length) return;
    for (const { id } of fresh) marked.add(id);
    inOrder = lines.add(fresh.map(({ at, text }) => ({ at, text, task: "", node: "" }))) && inOrder;
  }

  // -- drawing --
  /** Return the lines that match the search, with those that were found further back. */
  function matching() {
    const words = wanted();
    const here = words.length ? lines.lines.filter((line) => hasWords(line, words)) : lines.lines;
    const earlier = back.lines.filter(belongs);
    if (!earlier.length) return here;
    return [...earlier, ...here].sort((one, other) => (one.at < other.at ? -1 : Number(one.at > other.at)));
  }

  function draw() {
    const all = matching();
    const end = all.indexOf(last) + 1 || all.length;
    const start = Math.max(0, end - (last ? SHOWN_BACK : SHOWN));
    list.show(all.slice(start, end), { follows: !isPaused && list.follows });
    undrawn = lines.next;
    inOrder = true;
    tell();
  }

  /** Draw again, and keep this match visible and focused. */
  function redrawAt(match) {
    draw();
    list.focusOn(match);
  }

  /** Return the elements for a line, with the lines around it if they were requested. */
  function elementsOf(line) {
    const words = wanted();
    const { before, after } = near.of(line);
    const who = (item) => isMixed() && item.task && nameOf(item.task, item.node);
    const around = (item) => lineElement(item, { role: "near", who: who(item) });
    const itself = lineElement(line, { role: words.length && line.task ? "hit" : "", who: who(line), words });
    itself.line = line;
    return [...before.map(around), itself, ...after.map(around)];
  }

  // -- older lines --
  /**
   * Show the lines before the first one on the page. Those that it does not have are read, which pauses the
   * log.
   */
  function showOlder() {
    if (!isPaused) pause();
    const all = matching();
    const first = all.indexOf(list.first);
    const until = older.edge;
    if (first > 0 && all[first - 1].at >= until) return move(-BACK);
    if (older.isReading || !until) return;
    say("Loading older logs…");
    older.read({
      of: source(),
      until,
      belongs,
      changed: () => move(-BACK),
      over({ status: code, message }) {
        tell();
        if (code !== 200) say(message);
      },
    });
  }

  /** Move the lines on the page forward or back by this number. The visible ones stay visible. */
  function move(by) {
    const all = matching();
    const first = Math.max(0, all.indexOf(list.first) + by);
    last = all[Math.min(all.length, first + SHOWN_BACK) - 1];
    if (by < 0) list.toStart();
    else list.toEnd();
    draw();
  }

  // -- search --
  const wanted = () => wordsOf(search.value);

  /** Search for other words. Matches of the earlier words in older lines are dropped. */
  function find() {
    back.leave();
    near.leave();
    clearTimeout(pausing);
    draw();
    if (wanted().length && !matching().length) pausing = setTimeout(findOlder, PAUSE);
  }

  /**
   * Search older lines on the nodes. The search ends at the newest line, as lines of tasks that write much
   * are missing in between.
   */
  function findOlder() {
    clearTimeout(pausing);
    const words = wanted();
    const until = jump ? new Date().toISOString() : lines.newest;
    if (words.length && until && older.isCut && !back.state) {
      back.begin(source(), words, until, new Set(lines.lines.map(keyOf)));
    }
    tell();
  }

  // -- status and buttons --
  /** Say what the page has, and show the buttons that lead further. */
  function tell() {
    const isSearching = wanted().length > 0;
    say(stateInWords());
    further.hidden = !isSearching || !older.isCut || Boolean(back.state);
    toOlder.hidden = isSearching || (!older.isCut && matching()[0] === list.first);
    const all = isPaused && last ? matching() : [];
    toNewer.hidden = !jump?.hasMore && (!all.length || last === all.at(-1));
  }

  function stateInWords() {
    if (wanted().length) {
      const matches = matching().filter((line) => line.task);
      return foundOf(matches.length, { known: lines.lines.length, isCut: older.isCut, state: back.state });
    }
    if (jump?.isReading) return "Loading logs…";
    if (jump) return lines.lines.length ? "Paused" : "No logs after this time";
    if (isPaused) return `Paused, ${count(lines.next - undrawn, "new line")}`;
    if (lines.lines.length) return "";
    return task === REQUESTS
      ? "No requests logged. By default, only failed and slow ones are."
      : "No logs yet";
  }

  function say(text) {
    renewAloud(status, text, () => plain(text), wanted().join(" "));
  }

  function pause() {
    isPaused = true;
    hold.textContent = "Resume";
    hold.classList.add("main");
    tell();
  }

  function resume() {
    if (jump) return watch(task);
    isPaused = false;
    last = undefined;
    hold.textContent = "Pause";
    hold.classList.remove("main");
    draw();
    list.toEnd();
  }

  /** Download the lines that match the search. Older ones are read first, as far as the page can hold them. */
  function download() {
    const until = older.edge;
    if (older.isReading) return;
    if (until && !jump && !lines.forgotten) {
      say("Loading older logs…");
      const over = ({ status: code, message }) => {
        if (code !== 200) say(message);
        else if (older.edge === until) saveLines();
        else download();
      };
      older.read({ of: source(), until, belongs, changed() {}, over });
    } else saveLines();
  }

  function saveLines() {
    const rows = matching().map(
      (line) => `${line.at} ${line.task ? nameOf(line.task, line.node) : "-"} ${line.text}\n`,
    );
    const address = URL.createObjectURL(new Blob([rows.join("")], { type: "text/plain" }));
    const title = task === REQUESTS ? `${name}-requests` : isMixed() ? name : nameOf(task);
    const file = title.replace(/[^\w.-]+/g, "_");
    element("a", { href: address, download: `${file}.log` }).click();
    setTimeout(() => URL.revokeObjectURL(address), 1000);
    const isPartial = older.isCut || jump;
    say(`Downloaded ${count(rows.length, "line")}${isPartial ? ", which are not the whole log" : ""}`);
  }

  return {
    element: whole,
    watch,
    /** Continue with the log of the successor of an ended task. */
    follow(id) {
      followed.push(id);
      task = id;
      if (!jump) streams.open({ task: id }, TAIL);
    },
    /** [{id, at, text}]: ended tasks, with a text for the log. */
    mark(known) {
      ends = known;
      const before = marked.size;
      markEnds();
      if (marked.size > before && !isPaused) draw();
    },
    /** [[id, name], ...]: the tasks in the list for choosing a log. */
    offer(ownTasks, { hasRequests } = {}) {
      const tasks = hasRequests || task === REQUESTS ? [[REQUESTS, "HTTP requests"], ...ownTasks] : ownTasks;
      const facts = JSON.stringify([tasks, task]);
      if (choice.offered === facts) return;
      choice.offered = facts;
      const options = tasks.map(([id, label]) => element("option", { value: id }, plain(label)));
      const all = element("option", { value: "" }, services ? "All services" : "All tasks");
      choice.replaceChildren(all, ...options);
      choice.value = task;
    },
    /** Scroll to the newest line. A hidden list cannot follow the log. */
    reveal: () => isPaused || list.toEnd(),
    focus: () => list.element.focus(),
    find: () => search.focus(),
    leave() {
      for (const part of [back, near, older]) part.leave();
      streams.close();
      jump?.end();
      clearTimeout(pausing);
    },
  };
}

/** Return the result of a search as text. It makes no statement about lines that were not searched. Pure. */
export function foundOf(number, { known, isCut, state }) {
  if (!isCut) return number ? count(number, "match", "matches") : "No matches";
  const here = number ? count(number, "match", "matches") : "No matches";
  const last = `the last ${count(known, "line")}`;
  if (!state) return number ? `${here} in ${last}` : `No matches in ${last}`;
  if (state === "reads") return `${here} so far. Searching older logs…`;
  return state === "done"
    ? `${here} in all available logs`
    : `${here} in ${last}. Could not search older logs: ${state}`;
}
