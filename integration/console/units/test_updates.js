import { equal, ok } from "./check.js";
import { leftOf, updateOf } from "/js/service/update.js";

const BEGUN = "2026-01-01T00:00:00Z";
const NOW = Date.parse(BEGUN) + 10_000;

function update([Desired, Updated, Healthy], { atOnce = 1, state = "updating", failures = 0 } = {}) {
  const service = {
    Spec: { UpdateConfig: { Parallelism: atOnce } },
    UpdateStatus: { State: state, StartedAt: BEGUN, Message: "m" },
  };
  return updateOf(service, { Desired, Updated, Healthy }, NOW, failures);
}

export function test_an_update_is_shown_by_its_batches() {
  const found = update([5, 4, 3], { atOnce: 2 });
  equal(found.batches, [["done", "done"], ["done", "now"], ["next"]]);
  equal([found.done, found.batch, found.of], [3, 2, 3]);
  ok(found.left > 6000 && found.left < 7000, "three took 10 s, two are to come");
}

export function test_pauses_between_batches_are_part_of_what_is_to_come() {
  const hour = 3600e9;
  equal(leftOf({ done: 2, total: 7, size: 2, since: 10_000, delay: hour }), 3 * 3600e3);
  equal(leftOf({ done: 7, total: 7, size: 2, since: 10_000, delay: hour }), 0);
}

export function test_what_failed_and_what_stops_is_not_done() {
  const found = update([3, 2, 1], { state: "paused", failures: 1 });
  equal([found.state, found.batches, found.left], ["paused", [["done"], ["failed"], ["next"]], 0]);
}

export function test_many_tasks_are_a_square_for_each_batch_and_all_at_once_is_one_batch() {
  equal(update([40, 15, 15], { atOnce: 10 }).batches, [["done", "now", "next", "next"]]);
  equal(update([4, 0, 0], { atOnce: 0 }).batches, [Array(4).fill("next")]);
}

export function test_an_update_that_is_over_says_no_more_but_one_that_was_taken_back_does() {
  equal(update([1, 1, 1], { state: "completed" }), undefined);
  equal(update([1, 1, 1], { state: "rollback_completed" }).state, "over");
}
