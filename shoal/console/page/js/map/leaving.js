// Lets a removed tile fade at its place before its row closes the gap. Pure.

/** Milliseconds. */
export const FADE = 400;
/** If more tiles are removed at once, they disappear without fading. */
const MOST = 30;

const nameOf = (tile) => `${tile.name}${tile.end}`;
const isSame = (one, other) =>
  one.length === other.length && one.every((tile, at) => tile.id === other[at].id);

/**
 * Return the lanes with recently removed tiles. `before`: the earlier tiles of each lane, by its key. `left`:
 * the result of the last call. A task that is replaced in its slot does not fade, but changes.
 */
export function lingering(lanes, before, left, now) {
  const fresh = lanes.flatMap((lane) => {
    const had = before.get(lane.key);
    if (!had || isSame(had, lane.tiles)) return [];
    const here = new Set(lane.tiles.flatMap((tile) => [tile.id, nameOf(tile)]));
    return had.flatMap((tile, at) =>
      here.has(tile.id) || here.has(nameOf(tile))
        ? []
        : [{ lane: lane.key, at, tile: { ...tile, gone: true }, until: now + FADE }],
    );
  });
  const still = [...left.filter((one) => one.until > now), ...(fresh.length > MOST ? [] : fresh)];
  const by = new Map();
  for (const one of still) by.set(one.lane, [...(by.get(one.lane) ?? []), one]);
  const shown = lanes.map((lane) => {
    if (!by.has(lane.key)) return lane;
    const tiles = [...lane.tiles];
    for (const { at, tile } of by.get(lane.key)) tiles.splice(at, 0, tile);
    return { ...lane, tiles };
  });
  return { lanes: shown, left: still };
}
