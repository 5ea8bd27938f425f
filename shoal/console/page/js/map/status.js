// Asks the daemon for the current problems: after changes, at most once a second, and regularly, as some
// problems only begin after a time.

const SOONEST = 1000;
const LATEST = 20_000;
/** The most services that one request for their progress may name. */
const BATCH = 100;

let last;

/**
 * `now`: the last answer. It is kept when the page is closed, as text that appears later would move the map.
 * `told()`: called after changes.
 */
export function createStatus({ api, model }, told) {
  let now = last;
  let asked = 0;
  let timer;
  let seen;
  let over = false;

  async function ask() {
    clearTimeout(timer);
    timer = undefined;
    asked = performance.now();
    try {
      const [status, progress] = await Promise.all([api.get("/shoal/status"), askProgress()]);
      now = { ...status, Progress: progress };
    } catch (refused) {
      now = {
        Troubles: [
          {
            Kind: "status",
            IDs: [],
            Title: "Failed to load cluster status",
            Reason: refused.message,
          },
        ],
      };
    }
    last = now;
    if (over) return;
    told();
    if (!timer) timer = setTimeout(ask, LATEST);
  }

  /** Return the managers' counts for each service that is being updated, by its ID. */
  async function askProgress() {
    const ids = [...model.now.services.values()]
      .filter(({ UpdateStatus: status }) => status?.State && !status.State.endsWith("completed"))
      .map((service) => service.ID);
    const requests = [];
    while (ids.length) requests.push(api.get(`/shoal/progress?services=${ids.splice(0, BATCH)}`));
    const answers = await Promise.all(requests).catch(() => []); // the status says what is wrong
    return Object.fromEntries(answers.flatMap((answer) => answer.Services.map((row) => [row.ID, row])));
  }

  /** Ignore the signs of life, which are not changes. */
  function heed() {
    const { tasks, services, nodes, touch } = model.now;
    const news = [tasks, services, nodes, touch];
    if (touch !== "live" || (seen && news.every((one, at) => one === seen[at]))) return;
    seen = news;
    clearTimeout(timer);
    timer = setTimeout(ask, Math.max(0, asked + SOONEST - performance.now()));
  }

  const end = model.listen(heed);
  ask();
  return {
    get now() {
      return now;
    },
    ask,
    end() {
      over = true;
      clearTimeout(timer);
      end();
    },
  };
}
