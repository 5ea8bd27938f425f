// The file of a stack that is there: its lines, what was changed by hand since, and its variables.

import { equal, service } from "./check.js";
import { createInFile } from "/js/service/in_file.js";
import { marksOf, moved } from "/js/stacks/by_hand.js";
import { takersOf, takingOf } from "/js/stacks/kept_files.js";
import { applyEdit } from "/js/forms/verbatim.js";

const changed = (Path, Before, After, more) => ({
  Service: "shop_web",
  Line: 3,
  Change: "changed",
  Path,
  Before,
  After,
  ...more,
});

export function test_what_was_changed_by_hand_is_said_in_words() {
  const marks = marksOf({
    Name: "shop",
    Differences: [
      changed("Mode.Replicated.Replicas", "2", "5"),
      changed("TaskTemplate.ContainerSpec.Env.LOG", "info", ""),
      changed("TaskTemplate.Resources.Limits.MemoryBytes", "", "536870912"),
      changed("TaskTemplate.ContainerSpec.Mounts[/data].Source", "a", "b"),
      changed("TaskTemplate.ContainerSpec.Init", "", "True"),
      { Service: "shop_db", Line: 9, Change: "removed" },
      { Service: "x", Line: null, Change: "added" },
    ],
  });
  equal(
    marks.map(({ says }) => says),
    [
      "replicas: 2 → 5",
      "environment variable LOG: info → not set",
      "memory limit: not set → 512 MiB",
      "mount /data Source: a → b",
      "Init: not set → True",
      "was removed since the deployment; deploying will recreate it",
      "was added manually",
    ],
  );
  equal(
    marks.map(({ line, service }) => `${line ?? 0} ${service}`),
    ["3 web", "3 web", "3 web", "3 web", "3 web", "9 db", "0 x"],
  );
}

export function test_each_change_that_the_file_can_say_can_be_kept() {
  const edit = (Keys, Before, After) => ({ Service: "web", Line: 2, Keys, Before, After, Declares: {} });
  const volume = (source) => ({ type: "volume", source, target: `/${source}` });
  const Edits = [
    edit(["x-shoal", "web"], null, ["notes.example.org=80"]),
    edit(["volumes"], [volume("a")], [volume("b")]),
    edit(["environment", "LOG"], "info", null),
    edit(["deploy", "resources", "limits", "cpus"], null, "0.5"),
    edit(["x-shoal", "backup_schedule"], null, "0 3 * * *"),
    edit([], { image: "a" }, null),
    edit([], null, { image: "a" }),
  ];
  const marks = marksOf({
    Name: "shop",
    Edits,
    Differences: [
      changed("Shoal.Web.Routes[0].Host", "", "notes.example.org", { HasKey: true }),
      changed("TaskTemplate.ContainerSpec.Groups", "", "1", { HasKey: false }),
    ],
  });
  equal(
    marks.map(({ says, keep = "" }) => `${says} | ${keep}`),
    [
      "domain notes.example.org=80 was added | Keep notes.example.org=80",
      "mount b:/b was added; mount a:/a was removed | Keep b:/b",
      "environment variable LOG: info → not set | Keep unset",
      "CPU limit: not set → 0.5 | Keep 0.5",
      "backup schedule: not set → 0 3 * * * | Keep 0 3 * * *",
      "was removed since the deployment; deploying will recreate it | Remove from file",
      "was added manually | Add to file",
      "Groups: not set → 1 (not supported in stack files) | ",
    ],
  );
}

export function test_marks_move_with_their_lines_and_end_with_a_change() {
  const lines = (marks) => marks.map(({ line }) => line ?? 0);
  const marks = [{ line: 1 }, { line: 3 }, { line: 5 }, {}];
  equal(lines(moved(marks, ["a", "b", "c", "d", "e"], ["a", "new", "b", "c", "d", "e"])), [1, 4, 6, 0]);
  equal(lines(moved(marks, ["a", "b", "c", "d", "e"], ["a", "b", "other", "d", "e"])), [1, 5, 0]);
  equal(lines(moved(marks, ["a", "b", "c", "d", "e"], ["a", "b", "c", "d", "e"])), [1, 3, 5, 0]);
  equal(lines(moved(marks, ["a", "b", "c", "d", "e"], [""])), [0]);
}

export function test_an_edit_keeps_the_other_line_endings() {
  equal(applyEdit("a\r\nb\rc\n", "a\nb\nc\n"), "a\r\nb\rc\n");
  equal(applyEdit("a\r\nb\r\nc", "a\nB\nx\nc"), "a\r\nB\r\nx\r\nc");
  equal(applyEdit("a\r\n\r\nb", "a\nb"), "a\r\nb");
  equal(applyEdit("a\r\n🐟", ""), "");
}

export function test_new_content_says_who_restarts() {
  const job = service("job", { Spec: { Name: "job", Mode: { ReplicatedJob: {} } } });
  const reloads = service("reloads", { Shoal: { FilesInPlace: ["SIGNAL", "SIGHUP"] } });
  equal(takingOf(takersOf([service("web"), job, reloads], () => 3)), [
    "web: 3 tasks will be replaced, 1 at a time, stopping each old task first. On failure, " +
      "the update pauses.",
    "job: applies to the next task",
    "reloads: hot reload, no restart",
  ]);
  equal(takingOf([]), ["Not used by any service. No tasks will restart."]);
  equal(takingOf([], ["volume backups"]), ["Takes effect immediately for volume backups."]);
  equal(
    takingOf(
      takersOf(
        Array.from({ length: 6 }, (_, at) => service(`s${at}`)),
        () => 2,
      ),
    ),
    [
      "6 services will be updated, including s0, s1 and s2. " +
        "12 tasks will be replaced according to each service's update policy.",
    ],
  );
}

export async function test_a_change_is_in_the_file_although_its_lines_were_not_shown_yet() {
  const asked = [];
  const lines = [{ Line: 5, Before: "replicas: 2", After: "replicas: 3" }];
  const web = service("shop_web", {
    Spec: { Name: "shop_web", Labels: { "com.docker.stack.namespace": "shop" } },
  });
  const api = {
    post: async (path) => {
      asked.push(path);
      return { Stack: "shop", Lines: lines, Written: true };
    },
  };
  const inFile = createInFile({ api, id: "w" });
  inFile.propose({ Spec: web.Spec });
  equal(await inFile.write(web), 'Updated line 5 of the stack file for shop to "replicas: 3".');
  equal(asked, ["/shoal/services/w/file?since=5"]);
}
