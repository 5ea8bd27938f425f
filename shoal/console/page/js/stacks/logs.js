// The combined log of a stack's services. It is read only once the user has opened it.

import { nodeName } from "../model.js";
import { createLogView } from "../service/log_view.js";

/**
 * @param {{live: any, model: any}} context
 * @param {string} stack
 */
export function createStackLog({ live, model }, stack) {
  /** @type {{id: string, name: string}[]} */
  let services = [];
  let chosen = "";
  let isOpen = false;
  /** @type {(() => void) | undefined} */
  let endHistory;
  /** @param {string} name */
  const shorten = (name) => (name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name);
  const view = createLogView({
    live,
    service: undefined,
    services: () => services.map(({ id }) => id),
    name: stack,
    removed: false,
    lives: () => true,
    choose: (/** @type {string} */ id) => view.watch((chosen = id)),
    nameOf(/** @type {string} */ id, /** @type {string} */ node) {
      const task = model.now.tasks.get(id);
      const host = nodeName(model.now, node);
      return task ? `${shorten(task.name)}.${task.slot || host}` : `task on ${host}`;
    },
  });
  /** The lines of earlier tasks need their names. */
  function watch() {
    endHistory?.();
    endHistory = services.length ? model.withHistory(services.map(({ id }) => id)) : undefined;
    view.watch(chosen);
  }

  return {
    element: view.element,
    end() {
      endHistory?.();
      view.leave();
    },
    open() {
      if (!isOpen && services.length) watch();
      isOpen = true;
      view.reveal();
    },
    /** @param {typeof services} latest */
    update(latest) {
      const before = services.map(({ id }) => id).join();
      services = latest.map(({ id, name }) => ({ id, name })).sort((a, b) => a.name.localeCompare(b.name));
      if (before === services.map(({ id }) => id).join()) return;
      if (!services.some(({ id }) => id === chosen)) chosen = "";
      if (isOpen) watch();
      view.offer(services.map(({ id, name }) => [id, shorten(name)]));
    },
  };
}
