// Joins two people's changes of one text, line by line. Pure.

/** Above this number of pairs of lines, the lines in between count as changed as a whole. */
const MOST_PAIRS = 4_000_000;

/** Return for each line of `before` its place in `after`, or undefined: the longest common sequence. */
export function placesIn(before, after) {
  const places = new Array(before.length);
  let first = 0;
  let last = 0;
  while (first < Math.min(before.length, after.length) && before[first] === after[first]) {
    places[first] = first++;
  }
  while (
    last < Math.min(before.length, after.length) - first &&
    before.at(-1 - last) === after.at(-1 - last)
  ) {
    last++;
  }
  for (let at = 1; at <= last; at++) places[before.length - at] = after.length - at;
  const old = before.slice(first, before.length - last);
  const fresh = after.slice(first, after.length - last);
  const width = fresh.length + 1;
  if (old.length * fresh.length > MOST_PAIRS) return places;
  const common = new Uint32Array((old.length + 1) * width);
  for (let row = old.length - 1; row >= 0; row--) {
    for (let at = fresh.length - 1; at >= 0; at--) {
      common[row * width + at] =
        old[row] === fresh[at]
          ? common[(row + 1) * width + at + 1] + 1
          : Math.max(common[(row + 1) * width + at], common[row * width + at + 1]);
    }
  }
  for (let row = 0, at = 0; row < old.length && at < fresh.length;) {
    if (old[row] === fresh[at]) places[first + row++] = first + at++;
    else if (common[(row + 1) * width + at] >= common[row * width + at + 1]) row++;
    else at++;
  }
  return places;
}

/**
 * Return [above, below], the lines that were only added above and below others; undefined if these were
 * changed, too.
 */
function around(was, now) {
  const starts = was.every((line, at) => line === now[at]);
  const ends = was.every((line, at) => line === now[now.length - was.length + at]);
  return starts
    ? [[], now.slice(was.length)]
    : ends
      ? [now.slice(0, now.length - was.length), []]
      : undefined;
}

const put = ([above, below], lines) => [...above, ...lines, ...below];

/**
 * Return {text, conflicts} for two texts that were made from `base`. Where both changed the same lines,
 * `mine` stays, and
 * `conflicts` has {line, theirs}. New lines of both at one place are kept one after the other.
 */
export function merged(base, mine, theirs) {
  const [old, own, other] = [base, mine, theirs].map((text) => text.split("\n"));
  const inOwn = placesIn(old, own);
  const inOther = placesIn(old, other);
  const lines = [];
  const conflicts = [];
  const same = (one, two) => one.length === two.length && one.every((line, at) => line === two[at]);
  let row = 0;
  let at = 0;
  let there = 0;
  while (row < old.length || at < own.length || there < other.length) {
    let next = row;
    while (next < old.length && (inOwn[next] === undefined || inOther[next] === undefined)) next++;
    const was = old.slice(row, next);
    const here = own.slice(at, inOwn[next]);
    const beside = other.slice(there, inOther[next]);
    if (same(here, was) || same(here, beside)) {
      lines.push(...beside);
    } else if (same(beside, was)) {
      lines.push(...here);
    } else if (!was.length) {
      lines.push(...here, ...beside.filter((line) => !here.includes(line)));
    } else if (around(was, beside)) {
      lines.push(...put(around(was, beside), here));
    } else if (around(was, here)) {
      lines.push(...put(around(was, here), beside));
    } else {
      conflicts.push({ line: lines.length + 1, theirs: beside });
      lines.push(...here);
    }
    if (next === old.length) break;
    lines.push(old[next]);
    [row, at, there] = [next + 1, inOwn[next] + 1, inOther[next] + 1];
  }
  return { text: lines.join("\n"), conflicts };
}
