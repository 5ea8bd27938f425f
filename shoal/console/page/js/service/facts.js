// Loads what a service's page needs beside the model: the tasks' addresses.

const query = (filters) => `/tasks?filters=${encodeURIComponent(JSON.stringify(filters))}`;

/** `changed()`: called after changes. `places`: addresses by task ID. */
export function createFacts({ api, id, changed }) {
  const known = { places: new Map() };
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
      const tasks = await api.get(query({ service: [id] }));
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
