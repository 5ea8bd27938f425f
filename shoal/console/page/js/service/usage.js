// Live CPU and memory charts for tasks. A task's stats stream is open only while its charts are on screen.

import { element } from "../dom.js";
import { bytes } from "../words.js";
import { createCurve } from "./curve.js";

/** Milliseconds before an ended stream can be opened again. */
const RETRY_DELAY = 5000;

/**
 * @typedef {object} Chart
 * @property {() => () => void} subscribe Opens the stream, and returns a function that closes it.
 * @property {(() => void) | undefined} unsubscribe
 * @property {boolean} isVisible
 * @property {number} retryAt
 */

/** @param {{subscribe: (...parameters: any[]) => () => void}} live */
export function createUsage(live) {
  /** @type {Map<Element, Chart>} */
  const charts = new Map();
  const observer = new IntersectionObserver((entries) => {
    for (const { target, isIntersecting } of entries) {
      const chart = charts.get(target);
      if (chart) chart.isVisible = isIntersecting;
    }
    refresh();
  });

  /** Open and close streams as needed, and forget charts that left the document. */
  function refresh() {
    for (const [root, chart] of charts) {
      if (root.isConnected && chart.isVisible && !document.hidden) {
        if (performance.now() >= chart.retryAt) chart.unsubscribe ??= chart.subscribe();
        continue;
      }
      chart.unsubscribe?.();
      chart.unsubscribe = undefined;
      if (!root.isConnected) {
        observer.unobserve(root);
        charts.delete(root);
      }
    }
  }

  /** @param {string} task */
  function create(task) {
    const cpu = createCurve("CPU", (/** @type {number} */ value) => `${value.toFixed(2)} CPU`);
    const memory = createCurve("Memory", bytes);
    const root = element("div", {}, cpu.element, memory.element);

    function subscribe() {
      let isFirst = true; // the first sample has no CPU time to compare with
      /** @param {{processors: number, memory: number}[]} samples */
      function onSamples(samples) {
        const latest = samples[samples.length - 1];
        if (!isFirst) cpu.add(latest.processors, 0);
        isFirst = false;
        memory.add(latest.memory, 0);
      }
      return live.subscribe("stats", { task }, onSamples, () => {
        chart.unsubscribe = undefined;
        chart.retryAt = performance.now() + RETRY_DELAY;
      });
    }

    /** @type {Chart} */
    const chart = { subscribe, unsubscribe: undefined, isVisible: false, retryAt: 0 };
    charts.set(root, chart);
    observer.observe(root);
    return root;
  }

  function close() {
    document.removeEventListener("visibilitychange", refresh);
    observer.disconnect();
    for (const chart of charts.values()) chart.unsubscribe?.();
    charts.clear();
  }

  document.addEventListener("visibilitychange", refresh);
  return { create, refresh, close };
}
