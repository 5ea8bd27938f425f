// Loads what a service's page needs beside the model: which tasks have the present spec, and the tasks'
// addresses.

const UP_TO_DATE = "_up-to-date";
const query = (filters) => `/tasks?filters=${encodeURIComponent(JSON.stringify(filters))}`;

/**
 * `changed()`: called after changes. `fresh`: the IDs of the tasks with the present spec. `places`: addresses
 * by task ID.
 */
export function createFacts({ api, id, changed }) {
  const known = { fresh: new Set(), places: new Map() };
  let asked = "";
  let asking = false;
  let again = false;

  async function ask() {
    if (asking) {
      again = true;
      return;
    }
    asking = true;
    try {
      const [tasks, fresh] = await Promise.all([
        api.get(query({ service: [id] })),
        api.get(query({ service: [id], [UP_TO_DATE]: ["true"] })),
      ]);
      known.fresh = new Set(fresh.map((task) => task.ID));
      known.places = new Map(
        tasks.map((task) => [
          task.ID,
          (task.NetworksAttachments ?? [])
            .flatMap((one) => one.Addresses ?? [])
            .map((address) => address.split("/")[0]),
        ]),
      );
      changed();
    } catch {
      asked = ""; // the next change requests it again
    }
    asking = false;
    if (again) {
      again = false;
      ask();
    }
  }

  return {
    known,
    /** Load again if the spec or the set of tasks has changed. */
    renew(service, tiles) {
      const of = `${JSON.stringify(service.Spec)} ${tiles
        .map((tile) => tile.id)
        .sort()
        .join(" ")}`;
      if (of === asked) return;
      asked = of;
      ask();
    },
  };
}
