// Shows the progress of an update in batches, with the actions for it.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { picture } from "../map/panel.js";
import { mayDeploy } from "../rights.js";
import { count, lasting, plain } from "../words.js";
import { backTo, endHold, goOn, pause, promote } from "./acts.js";
import { RESTARTED, commitChange, differences, imageOf, summary } from "./differences.js";
import { renew } from "./rows.js";

const PICTURES = { done: "serves", failed: "failed", now: "half", next: "starts" };

/** Return the service's state after the update, in a sentence. Pure. */
export function aimOf({ Spec: spec, PreviousSpec: before }, back) {
  const image = imageOf(spec).split("/").at(-1);
  if (!before || imageOf(before) !== imageOf(spec))
    return `${back ? "Rolling back" : "Updating"} to ${image}`;
  if (differences(before, spec).every(({ what }) => what === RESTARTED)) return "Restarting";
  return back ? "Rolling back to the previous configuration" : "Updating configuration";
}

/** Return "Update to pay:2.4", or "Update" if the image is the same. */
const updateOf = ({ Spec: spec, PreviousSpec: before }) =>
  before && imageOf(before) === imageOf(spec) ? "Update" : `Update to ${imageOf(spec).split("/").at(-1)}`;

/** Say which version gets the requests. Pure. */
export function servingOf({ state, back, done, old, hasReserve }) {
  if (state === "over" || back) return "";
  if (old) return `Requests go to ${done ? "both versions" : "the previous version"}.`;
  if (done) return "Requests go to the new version.";
  return hasReserve
    ? "Requests go to the previous version, from the reserve."
    : "No task is ready for requests.";
}

/** Return the sentences below the title. Pure. */
export function wordsOf(update) {
  const { state, done, total, batch, of, left, message } = update;
  const far = `${done} of ${count(total, "task")} up to date`;
  if (state === "over") return [message];
  if (state === "paused") return [`${far}.`, message];
  if (done === total) {
    return [`${far}. Monitoring for failures.`];
  }
  const step = of > 1 ? `Batch ${batch} of ${of}` : "Single batch";
  const time = left > 1000 ? `, about ${lasting(left)} remaining` : "";
  return [`${far}. ${step}${time}.`, update.back ? message : ""];
}

export function createUpdateView({ api, id, model }) {
  const title = element("h2");
  const steps = element("div", { class: "batches" });
  const words = element("div");
  const buttons = element("div");
  const whole = element(
    "section",
    { class: "card update", hidden: true, "aria-label": "Update" },
    title,
    steps,
    words,
    buttons,
  );
  return {
    element: whole,
    draw(service, update, hue, tasks) {
      whole.hidden = !update;
      if (!update) return;
      const { failed } = update;
      const aim = aimOf(service, update.back);
      const canaries = service.Shoal?.Canaries;
      const head = {
        runs: aim,
        paused:
          `${update.back ? "Rollback" : updateOf(service)} ` +
          `${failed ? "failed" : canaries?.Tried ? "awaiting promotion" : "paused"}` +
          (update.held ? ", and is held" : ""),
        over: "Last update rolled back",
      }[update.state];
      renew(title, [head, failed], () => [failed && picture("failed"), element("bdi", {}, plain(head))]);
      steps.className = `batches h${hue}`;
      renew(steps, update.state === "over" ? [] : update.batches, () =>
        update.state === "over"
          ? []
          : update.batches.map((batch) =>
              element(
                "span",
                {},
                batch.map((one) => picture(PICTURES[one], 12)),
              ),
            ),
      );
      const commits = commitChange(service.PreviousImageCommit, service.ImageCommit);
      const omitted = ["image", RESTARTED, commits.length && "image digest"];
      const found =
        service.PreviousSpec && update.state !== "over"
          ? [...commits, ...differences(service.PreviousSpec, service.Spec)].filter(
              ({ what }) => !omitted.includes(what),
            )
          : [];
      const texts = [...wordsOf(update), servingOf(update)];
      renew(words, [texts, found], () => [
        ...texts.filter(Boolean).map((text) => element("p", { class: "soft" }, plain(text))),
        ...summary(found).map((line) => element("div", {}, plain(line))),
      ]);
      renew(buttons, [update.state, update.back, update.held, failed, canaries, service.PreviousSpec], () =>
        deeds(choicesOf(service, update, failed, tasks), mayDeploy(service.Spec)),
      );
    },
  };

  function choicesOf(service, update, failed, tasks) {
    const back =
      service.PreviousSpec &&
      !update.back &&
      backTo({ api, id, model, spec: service.PreviousSpec, main: failed, tasks });
    if (update.held) return [back, endHold(api, id)];
    if (service.Shoal?.Canaries?.Tried) return [promote(api, id), back];
    if (update.state === "runs" && service.Shoal?.Canaries) return [promote(api, id), pause(api, id), back];
    if (update.state === "runs") return [pause(api, id), back];
    return update.state === "paused"
      ? failed
        ? [back, goOn(api, id, !back)]
        : [goOn(api, id, true), back]
      : [];
  }
}
