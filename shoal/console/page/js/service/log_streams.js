// The streams of a log: one for a whole service, or one for each successive task of a slot. After a lost
// connection, each continues after its last line.

/** Milliseconds before an ended stream is opened again. */
const AGAIN = 2000;

/**
 * `hear(items)`: called with new lines. `isKnown(item)`: true if the line has arrived before. `lives(task)`:
 * true if the task may write more. `removed`: true to read the retained log of a removed service once.
 */
export function createStreams({ live, hear, fail, isKnown, lives, removed }) {
  const streams = new Set();

  function open(of, tail) {
    const stream = { newest: "", end: () => {} };
    streams.add(stream);
    connect(stream, removed ? { ...of, removed } : of, tail);
  }

  function connect(stream, of, tail) {
    const behind = stream.newest;
    const again = () => connect(stream, of, tail);
    stream.end = live.subscribe(
      "logs",
      behind ? { ...of, since: behind } : { ...of, tail },
      (items) => {
        const fresh = behind ? items.filter((item) => item.at > behind || !isKnown(item)) : items;
        for (const { at } of fresh) if (at > stream.newest) stream.newest = at;
        hear(fresh);
      },
      ({ status, message }) => {
        if (!status) return again();
        if (status !== 200) fail(message);
        if (status !== 404 && !removed && (!of.task || lives(of.task)))
          stream.retry = setTimeout(again, AGAIN);
      },
    );
  }

  return {
    open,
    close() {
      for (const stream of streams) {
        stream.end();
        clearTimeout(stream.retry);
      }
      streams.clear();
    },
  };
}
