// What a service is made of, and what a change of it does.

import { equal } from "./check.js";
import { effectOf, halves } from "/js/service/made_of.js";
import { looksSecret } from "/js/service/secrecy.js";

const service = (replicas, template = {}, more = {}) => ({
  Spec: { Name: "db", Mode: { Replicated: { Replicas: replicas } }, TaskTemplate: template, ...more },
});

export function test_a_change_says_which_tasks_restart_stop_and_start() {
  const said = (before, after, restarts) =>
    effectOf(before, after, restarts, before.Spec.Mode.Replicated.Replicas).says.join(" ");
  equal(said(service(3), service(3), false), "No tasks will restart.");
  equal(said(service(3), service(2), false), "No tasks will restart. 1 task will stop.");
  equal(
    said(service(1), service(3, {}, { UpdateConfig: { FailureAction: "rollback" } }), true),
    "1 task will be replaced, stopping the old task first. On failure, the service " +
      "rolls back. 2 additional tasks will start.",
  );
  equal(said(service(0), service(0), true), "No tasks will restart.");
}

export function test_a_name_and_its_value_may_be_typed_as_on_the_command_line() {
  equal(["LOG", "LOG=", "ARGS=a=b"].map(halves), [["LOG"], ["LOG", ""], ["ARGS", "a=b"]]);
}

export function test_a_job_runs_again_or_waits_for_its_next_run() {
  const job = (shoal) => ({ Spec: { Mode: { ReplicatedJob: {} } }, Shoal: shoal });
  equal(
    [job(), job({ Runs: [] })].map((one) => effectOf(one, one, true, 1).says[0]),
    ["The job will run again from the beginning.", "Changes apply to the next run."],
  );
}

export function test_passwords_are_known_by_their_names_and_by_their_looks() {
  const hidden = [
    ["DB_PASSWORD", "x"],
    ["apiToken", "x"],
    ["URL", "postgres://shop:pw@db/shop"],
    ["", "redis-server --requirepass swordfish"],
    ["", "type=volume,volume-opt=o=username=a;password=b"],
  ];
  const shown = [
    ["LOG", "debug"],
    ["DB_PASSWORD_FILE", "/run/secrets/db"],
    ["URL", "http://db:80/@x"],
    ["", "nginx -g 'daemon off;'"],
    ["", "source=db_password,target=/p"],
  ];
  equal(
    [...hidden, ...shown].map((one) => looksSecret(...one)),
    [...hidden.map(() => true), ...shown.map(() => false)],
  );
}
