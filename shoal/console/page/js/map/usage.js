// Asks for the usage of the nodes from time to time, as no event reports it.

const EVERY = 20_000;

/**
 * `now`: {NanoCPUs, MemoryBytes} by node ID; empty if the daemon does not know. `told()`: called after
 * changes.
 */
export function createUsage({ api }, told) {
  let now = new Map();
  let timer;
  let over = false;

  async function ask() {
    try {
      const { Nodes: nodes } = await api.get("/shoal/usage?tasks=0");
      now = new Map(nodes.flatMap(({ ID: id, InUse: used }) => (used ? [[id, used]] : [])));
      if (now.size && !over) told();
    } catch {
      now = new Map(); // the page already shows that the daemon does not answer
    }
    if (!over) timer = setTimeout(ask, EVERY);
  }

  ask();
  return {
    get now() {
      return now;
    },
    end() {
      over = true;
      clearTimeout(timer);
    },
  };
}
