// Shows beside a stored stack file who deployed it, whether somebody has deployed a newer one, and what was
// changed by hand since. All of it can be put into the file.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { renew } from "../service/rows.js";
import { plain, shortened, when } from "../words.js";
import { drawFollowing } from "./repository.js";

/**
 * `editor`: see editor.js. `keep(marks)` puts changes into the text, `join()` the newer file, and `leave()`
 * ignores that;
 * `pause()` stops the following of a repository; each returns a promise.
 * `draw({file, marks, newer, conflicts, repository})`: `file` is the API's object, or undefined for a new
 * file.
 */
export function createSince({ editor, keep, join, leave, pause }) {
  const whole = element("section", { class: "since" });

  function row(mark) {
    return element(
      "li",
      {},
      element(
        "div",
        {},
        mark.line && [
          element(
            "button",
            { class: "plain", type: "button", onclick: () => editor.go(mark.line) },
            `Line ${mark.line}`,
          ),
          " ",
        ],
        element("b", {}, element("bdi", {}, plain(mark.service))),
        " ",
        element("span", { class: "soft" }, plain(mark.says)),
      ),
      mark.edit &&
        deeds([
          {
            name: shortened(mark.keep, 30),
            title: plain(mark.keep),
            of: `${mark.service} ${mark.says}`,
            act: () => keep([mark]),
          },
        ]),
    );
  }

  function drawNewer({ Author: author, DeployedAt: at, Written: isWritten }) {
    const what = isWritten
      ? "The stack has changed since you opened it."
      : `${plain(author)} deployed a newer file ${when(Date.parse(at), Date.now())}.`;
    return element(
      "div",
      { class: "newer", role: "alert" },
      element("p", {}, element("b", {}, what), " Deploying your version would revert those changes."),
      deeds([
        { name: "Merge changes", main: true, act: join },
        {
          name: "Discard their changes",
          ask: () => ({
            plan: () => ({
              will: "Your next deployment will revert the changes made since you opened this file.",
              name: "Keep my version",
              danger: true,
            }),
            act: leave,
          }),
        },
      ]),
    );
  }

  const drawConflict = ({ line, theirs }) =>
    element(
      "li",
      {},
      element("button", { class: "plain", type: "button", onclick: () => editor.go(line) }, `Line ${line}`),
      " has a conflict. Your version was kept. Their version: ",
      theirs.length ? element("code", {}, plain(theirs.join("\n").trim())) : "removed",
    );

  return {
    element: whole,
    draw({ file, marks = [], newer, conflicts = [], repository }) {
      const kept = marks.filter((mark) => mark.edit);
      renew(
        whole,
        [file?.Written, file?.DeployedAt, marks, newer?.DeployedAt, newer?.Text, conflicts, repository],
        () =>
          file && [
            repository && drawFollowing(repository, pause),
            newer
              ? drawNewer(newer)
              : element(
                  "p",
                  { class: "soft" },
                  file.Written
                    ? "Generated from the running services. The original stack file is not available."
                    : `Deployed by ${plain(file.Author)} ` +
                        `${when(Date.parse(file.DeployedAt), Date.now())}.`,
                ),
            conflicts.length > 0 && element("ul", { class: "entries" }, conflicts.map(drawConflict)),
            marks.length > 0 &&
              !newer && [
                element("h2", {}, "Configuration drift"),
                element(
                  "p",
                  { class: "soft" },
                  "Deploying this file will revert these changes, made manually or by a rollback.",
                ),
                element("ul", { class: "entries" }, marks.map(row)),
                kept.length > 1 &&
                  deeds([{ name: `Keep all ${kept.length} changes`, main: true, act: () => keep(kept) }]),
              ],
          ],
      );
    },
  };
}
