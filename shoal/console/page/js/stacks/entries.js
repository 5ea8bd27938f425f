// A page with a list of networks, volumes, secrets or configs. Each entry shows its users, and can only be removed
// without any.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { mayChange, mayDeploy } from "../rights.js";
import { natural, plain, series } from "../words.js";
import { badge } from "../ui/badge.js";
import { nameText, note, resourceLink } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";
import { sortRows } from "../ui/table.js";

/** Number of users that are listed by name. */
const NAMED = 12;

/** The column with the services and cluster settings that use an entry. */
export const USED_BY_COLUMN = {
  key: "users",
  title: "Used by",
  class: "users",
  sortBy: (row) => row.users[0] ?? row.settings?.[0],
  cell: ({ users, settings = [] }) => [
    linksTo(users),
    note(settings.length > 0 && `Required by ${series(settings)}`),
    !users.length && !settings.length && badge("neutral", "Unused"),
  ],
};

/**
 * Create the page.
 * `rowsOf(now)`: [{id, name, labels, keywords, users, settings}], with whatever `columns` need. `keywords`: more
 * text for the search. `users`: names of services. `settings`: what else needs it. A row with `isPermanent`
 * has no button for removal.
 * `columns`: those after the name, as in ui/table.js. `nothing`: the hint for an empty list. `make`: the
 * button for a new entry, as in deeds.js. `actsOf(row, now)`: buttons beside that for removal; now() is the
 * present row.
 * `remove(row)`: returns a promise; without it, the entry cannot be removed here. `keeps(row)`: a reason
 * against the removal besides users. `comesBack`: the removal can be undone for a while.
 * `missing()`: {words, again} while the list is not known: why, and a function for another try.
 */
export function showEntries(
  root,
  context,
  {
    what,
    description,
    columns,
    nothing,
    make,
    rowsOf,
    remove,
    comesBack,
    actsOf = () => [],
    keeps = () => "",
    missing = () => undefined,
  },
) {
  const { model } = context;
  const nameColumn = {
    key: "name",
    title: "Name",
    sortBy: (row) => row.name,
    cell: (row) => element("b", {}, nameText(row.name, 60)),
  };
  const page = createListPage(root, context, {
    noun: what,
    description,
    actions: deeds([make && { ...make, main: true }]),
    placeholder: "Filter by name or service",
    emptyHint: nothing,
    table: {
      columns: [nameColumn, ...columns],
      keyOf: (row) => row.id,
      sort: "name",
      actions: mayChange ? actionsOf : undefined,
    },
  });

  function draw(now = model.now) {
    if (!now.heard) return;
    const { words, again } = missing() ?? {};
    if (words !== undefined) return page.showUnavailable(plain(words), again);
    const rows = rowsOf(now).map((row) => ({
      ...row,
      text: [row.name, row.keywords, ...row.users].join(" ").toLowerCase(),
    }));
    page.update(sortRows(rows, (row) => row.name));
  }

  function actionsOf(row, now) {
    if (!mayDeploy({ Name: row.name, Labels: row.labels })) return [];
    return [
      ...actsOf(row, now),
      ...(remove && !row.isPermanent ? [{ name: "Remove", danger: true, ask: () => removal(now) }] : []),
    ].map((one) => ({ ...one, of: row.name }));
  }

  const removal = (now) => ({
    plan() {
      const { name, users } = now();
      const kept = keeps(now());
      if (users.length) {
        return {
          will: plain(
            `In use by ${users.slice(0, 5).join(", ")}${users.length > 5 ? " and others" : ""}. ` +
              `Remove the ${what} from ${users.length === 1 ? "this service" : "these services"} first.`,
          ),
        };
      }
      return kept
        ? { will: plain(kept) }
        : {
            will:
              `${plain(name)} is not in use. ` +
              `${comesBack ? "You have 30 seconds to undo." : "Removal cannot be undone."}`,
            name: `Remove ${name}`,
            danger: true,
          };
    },
    act: () => remove(now()),
  });

  const end = model.listen(draw);
  draw();
  return { draw, end };
}

const linksTo = (users) => [
  users.slice(0, NAMED).map((name, at) => [at > 0 && ", ", resourceLink("services", name, 32)]),
  users.length > NAMED && ` and ${users.length - NAMED} more`,
];

/** Return the names of the services for which `uses(container, service)` is true. Pure. */
export const usersOf = (services, uses) =>
  [...services.values()]
    .filter((service) => uses(service.Spec.TaskTemplate?.ContainerSpec ?? {}, service))
    .map((service) => service.Spec.Name)
    .sort(natural);
