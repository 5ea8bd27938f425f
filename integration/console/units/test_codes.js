import { certificatesOf } from "/js/service/path_view.js";
import { isFailure } from "/js/service/update.js";
import { equal } from "./check.js";

export function test_the_code_decides_whether_an_update_failed() {
  equal([isFailure("task_failed"), isFailure("pre_start_failed")], [true, true]);
  equal(isFailure("paused"), false);
}

export function test_certificate_causes_are_selected_by_code() {
  const Details = { Hostname: "a.example" };
  const Causes = [
    { Code: "hostname_conflict", Details, Message: "x" },
    { Code: "certificate_pending", Details, Message: "y" },
  ];
  const expected = [["a.example", "y", "certificate_pending"]];
  equal(certificatesOf({ Causes }), expected);
}
