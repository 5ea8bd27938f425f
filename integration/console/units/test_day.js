import { equal, ok } from "./check.js";
import { fitToData, gapsOf, momentOf, partsOf, summaryOf } from "/js/day.js";

const hours = (time) =>
  new Date(time).toLocaleTimeString("en", { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const BEGIN = Date.parse("2026-01-01T12:00:00Z");
const at = (place) => hours(BEGIN + place * 300_000);
const day = (more) => ({
  StepSeconds: 300,
  Begin: "2026-01-01T12:00:00Z",
  NanoCPUs: [5e8, null, 2e9, 1e9],
  MemoryBytes: [1e6, null, 3e6, 1e6],
  Tasks: [1, null, 2, 1],
  Failures: [0, null, 3, 0],
  Changes: [{ At: "2026-01-01T12:10:01Z", ServiceID: "s1" }],
  ...more,
});

export function test_a_line_breaks_off_where_nothing_is_known() {
  equal(partsOf([0, 4, null, 2], 4, 10), ["0,9.0 1,9.0 1,2.0 2,2.0", "3,5.5 4,5.5"]);
  equal(partsOf([null, null], 0), []);
  equal(partsOf([0, 0], 0, 10), ["0,9.0 1,9.0 1,9.0 2,9.0"]);
}

export function test_gaps_lie_between_what_is_known() {
  equal(gapsOf([null, null, 1, null, null, 1, null, 1, null, null]), [
    [3, 4],
    [6, 6],
  ]); // the last ones may still come
  equal(gapsOf([1, null, null, null]), [[1, 3]]);
  equal([gapsOf([null, null]), gapsOf([1, 1])], [[], []]);
}

export function test_the_day_is_told_in_words_with_its_gaps() {
  equal(summaryOf(day()), `1 change, 3 failed tasks. No metrics from ${at(1)} to ${at(2)}.`);
  equal(
    summaryOf(
      day({ NanoCPUs: [1, null, null, 1], Tasks: [1, 1, 1, 1], Failures: [0, 0, 0, 0], Changes: [] }),
    ),
    `No changes, no failed tasks. No resource usage reported from ${at(1)} to ${at(3)}.`,
  );
  equal(
    summaryOf(day({ Tasks: [null, null, null, 1], Failures: [null, null, null, 0], Changes: [] })),
    `Metrics available since ${at(3)}. No changes, no failed tasks.`,
  );
  ok(
    summaryOf(day({ Tasks: [null, null, null, null], Failures: [null, null, null, null] })).startsWith(
      "No metrics yet",
    ),
    "a swarm of a minute",
  );
}

export function test_a_moment_says_what_was_used_and_what_happened() {
  const nameOf = (id) => ({ s1: "web" })[id];
  equal(momentOf(day(), 2, nameOf), `${at(2)}: 2 CPUs, 3 MB of memory, 2 tasks; web updated; 3 tasks failed`);
  equal(momentOf(day(), 1, nameOf), `${at(1)}: no data`);
}

export function test_chart_starts_with_its_data() {
  const requests = { RequestsPerSecond: [null, null, 41, 0], ErrorRate: [null, null, 0.33, null] };
  const fitted = fitToData(day({ Tasks: [null, null, 2, 1], ...requests }));
  equal([fitted.Tasks, fitted.Failures, fitted.Changes.length], [[2, 1], [3, 0], 1]);
  ok(momentOf(fitted, 0, () => "web").startsWith(`${at(2)}: 41 requests/s, 33% errors`), "the first step");
}
