import { equal } from "./check.js";
import { createLogView } from "/js/service/log_view.js";

const at = (second) => `2026-01-01T12:00:${String(second).padStart(2, "0")}.000000000Z`;
const line = (second, text) => ({ at: at(second), task: "t1", node: "n1", error: false, text });
const drawn = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));

/** A view over streams that say what they are told to: `told[channel](items)`. */
function view() {
  const told = {};
  const asked = [];
  const ended = [];
  const live = {
    subscribe: (channel, parameters, hear, over) => {
      told[channel] = (items) => {
        hear(items);
        if (channel === "before") over({ status: 200 });
      };
      asked.push([channel, parameters]);
      return () => ended.push(channel);
    },
  };
  const log = createLogView({
    live,
    service: "s1",
    name: "web",
    nameOf: () => "web.1",
    lives: () => true,
    choose: () => {},
  });
  document.body.append(log.element);
  log.watch("");
  const search = log.element.querySelector("input");
  const find = (words) => {
    search.value = words;
    search.dispatchEvent(new Event("input"));
  };
  return {
    log,
    told,
    asked,
    ended,
    find,
    texts: () =>
      [...log.element.querySelectorAll(".lines > div")].map((one) =>
        `${one.className} ${one.querySelector("span").textContent}`.trim(),
      ),
    leave() {
      log.leave();
      log.element.remove();
    },
  };
}

export async function test_the_lines_around_one_that_was_found_are_shown_and_hidden_again() {
  const { log, told, asked, ended, find, texts, leave } = view();
  told.logs([line(1, "begin"), line(2, "the needle"), line(3, "end")]);
  await drawn();
  find("needle");
  equal(texts(), ["hit the needle"]);
  log.element.querySelector(".hit button").click();
  equal(asked.at(-1), ["around", { task: "t1", at: at(2) }]);
  told.around([line(1, "begin"), line(2, "at the same time"), line(2, "the needle"), line(3, "end")]);
  equal(texts(), ["near begin", "near at the same time", "hit the needle", "near end"]);
  log.element.querySelector(".hit button").click();
  equal([texts(), ended.at(-1)], [["hit the needle"], "around"]);
  log.element.querySelector(".hit button").click();
  told.around([line(1, "begin"), line(2, "the needle")]);
  find("e"); // other words are another question
  equal(texts(), ["hit begin", "hit the needle", "hit end"]);
  leave();
}

export async function test_arrows_go_from_hit_to_hit() {
  const { log, told, find, leave } = view();
  told.logs([line(1, "one a"), line(2, "two a"), line(3, "b")]);
  await drawn();
  find("a");
  const list = log.element.querySelector(".lines");
  const press = (key) =>
    document.activeElement.dispatchEvent(
      new KeyboardEvent("keydown", { key, bubbles: true, cancelable: true }),
    );
  const where = () => document.activeElement.closest(".hit")?.querySelector("span").textContent;
  list.focus();
  const been = ["ArrowUp", "ArrowUp", "ArrowUp", "ArrowDown"].map((key) => {
    press(key);
    return where();
  });
  equal(been, ["two a", "one a", "one a", "two a"]);
  leave();
}

export async function test_older_lines_are_read_page_by_page_to_the_first_one() {
  const { log, told, asked, texts, leave } = view();
  log.element.style.display = "none"; // laying out 10,000 lines takes seconds
  const button = (name) =>
    [...log.element.querySelectorAll("button")].find((one) => one.textContent === name);
  const wrote = (task, number, text = String(number)) => ({
    at: new Date(Date.parse("2026-01-01T12:00:00Z") + number * 1000).toISOString(),
    task,
    node: "n1",
    error: false,
    text,
  });
  const range = (from, to, task = "busy") => [...Array(to - from).keys()].map((at) => wrote(task, from + at));
  told.logs([wrote("quiet", 100, "once"), ...range(9500, 10000)]);
  await drawn();
  button("Load older").click();
  const [channel, { until, most }] = asked.at(-1);
  // Not before the line of the quiet task: others are missing after it.
  equal([channel, until, most], ["before", wrote("", 9500).at, 5000]);
  told.before(range(4501, 9501));
  equal([texts().slice(0, 2), texts().at(-1), button("Load newer").hidden], [["once", "4501"], "9999", true]);
  button("Load older").click();
  equal(asked.at(-1)[1].until, wrote("", 4501).at);
  told.before([...range(0, 100), wrote("quiet", 100, "once"), ...range(100, 4502)]);
  equal(
    [texts().slice(0, 2), button("Load older").hidden, button("Load newer").hidden],
    [["0", "1"], true, false],
  );
  button("Load newer").click();
  equal([texts().at(-1), texts().length], ["9999", 6000]);
  button("Resume").click();
  equal([texts().length, texts().at(-1)], [1500, "9999"]);
  leave();
}

export async function test_request_log_opens_at_a_time_and_resumes() {
  const { log, told, asked, texts, leave } = view();
  const click = (label) =>
    [...log.element.querySelectorAll("button")].find((button) => button.textContent === label).click();
  const requests = { service: "s1", requests: true };
  log.watch("requests");
  told.logs([line(50, "<b>newest</b>")]);
  await drawn();
  equal(texts(), ["<b>newest</b>"]);
  log.element.querySelector("form input").value = "2026-01-01T00:00";
  click("Go to time");
  equal(asked.at(-1), ["after", { ...requests, since: new Date(2026, 0, 1).toISOString(), most: 1000 }]);
  told.after(Array.from({ length: 1000 }, (_, number) => line(1, `${number}`)));
  click("Load newer");
  equal(asked.at(-1)[1].since, at(1));
  told.after([line(1, "999"), line(2, "next")]);
  equal(texts().slice(-3), ["998", "999", "next"]);
  click("Resume");
  equal([texts(), asked.at(-1)], [[], ["logs", { ...requests, tail: 500 }]]);
  leave();
}
