// Asks the managers what a change of a node would do, and asks again whenever the cluster changes.

import { path } from "../api.js";
import { element } from "../dom.js";
import { few, plain, sentence, series } from "../words.js";
import { drawEffects, isRisky, warn } from "./drain.js";
import { nameOf } from "./standing.js";
import { nodesWith } from "./volumes.js";

/**
 * @typedef {{Outcome: string, State: string, Data?: string[], LeftData?: string[]}} Effect
 * @typedef {{Refusal?: string, Tasks: Effect[], Volumes?: string[], elsewhere?: string}} Preview
 * @typedef {{api: any, now: () => any}} Context
 */

/** Milliseconds between two requests for the same preview. */
const MIN_INTERVAL = 1000;

/**
 * Return a function for a form's `plan()`. It returns the preview at a URL, or undefined until that has loaded.
 * @param {() => {index: number}} now
 * @param {(url: string) => Promise<Preview>} load
 * @param {() => void} onLoad
 */
export function followPreview(now, load, onLoad) {
  /** @type {{url: string, index?: number, isBusy?: boolean, preview?: Preview}} */
  let current = { url: "" };

  /** @param {typeof current} request */
  async function refresh(request) {
    Object.assign(request, { index: now().index, isBusy: true });
    const preview = await load(request.url).catch((error) => ({ Refusal: error.message, Tasks: [] }));
    Object.assign(request, { preview });
    onLoad();
    setTimeout(() => {
      request.isBusy = false;
      if (request.index !== now().index) onLoad();
    }, MIN_INTERVAL);
  }

  return (/** @type {string} */ url) => {
    if (url !== current.url) current = { url };
    if (!current.isBusy && current.index !== now().index) refresh(current);
    return current.preview;
  };
}

/**
 * Return the plan of a form whose preview is missing or was refused, or else undefined.
 * @param {Preview | undefined} preview
 */
export function planObstacle(preview) {
  if (!preview) return { will: "Loading preview…" };
  if (!preview.Refusal) return undefined;
  return { will: element("span", { class: "failed" }, plain(sentence(preview.Refusal))) };
}

/**
 * Return a function that gives the plan for a change of a node, as `deeds` expects it.
 * @param {Context} context
 * @param {() => void} onLoad
 */
export function createNodePlan({ api, now }, onLoad) {
  const read = followPreview(now, (url) => api.get(url).then(locateData), onLoad);

  /**
   * The managers know only the data that tasks have used, so also ask the engines for a pending task's volumes.
   * @param {Preview} preview
   */
  async function locateData(preview) {
    const task = preview.Tasks.find(
      (one) => one.State === "pending" && one.Data?.length && !one.LeftData?.length,
    );
    if (!task?.Data) return preview;
    /** @type {string[]} */
    const found = await nodesWith(api, now().nodes, task.Data);
    if (!found.length || found.includes(/** @type {any} */ (task).NodeID)) return preview;
    const hosts = series(found.map((id) => nameOf(now().nodes.get(id))));
    return { ...preview, elsewhere: `The data in ${few(task.Data)} is on ${hosts}, and is not moved.` };
  }

  /**
   * @param {string} id
   * @param {string[][]} query
   * @param {{name: string, before?: string, after?: string, danger?: boolean}} form
   */
  return (id, query, { name, before = "", after = "", danger = false }) => {
    const preview = read(`${path`/shoal/nodes/${id}/preview`}?${new URLSearchParams(query)}`);
    const obstacle = planObstacle(preview);
    if (obstacle || !preview) return obstacle;
    const { Tasks: tasks, Volumes: volumes = [], elsewhere } = preview;
    const line = (/** @type {string} */ text) =>
      text && element("span", { class: "line" }, `${plain(text)} `);
    return {
      will: [
        line(before),
        volumes.length > 0 &&
          warn(`The data in ${series(volumes)} is on this node, and leaves the cluster with it.`),
        tasks.length ? drawEffects(preview, now()) : line("Running tasks are not affected."),
        elsewhere && warn(elsewhere),
        line(after),
      ],
      name,
      danger: danger || isRisky(preview) || Boolean(elsewhere),
    };
  };
}
