// Calculates the positions of all lanes and tiles, for any number of them and any screen. Pure.
//
// room: {width, height, screen, phone, wall}: the map's size in pixels, the height of the window, and the
// kind of page. layout: {kind, unit, height, titles, lanes}. kind: "named" tiles in lanes over the whole
// width, "blocks" of small tiles, or "rows" of them. Its lanes are {lane, x, y, width, height, head, tiles:
// {x, y, per, width, height, across, down}}.

const NAMED = { head: 236, tile: 190, least: 107, growing: 128, height: 42, gap: 5, pad: 13, text: 50 };
const SMALL = { largest: 40, least: 8, leastOnPhone: 9, narrowest: 84, head: 22, gap: 12 };
const GROWTH = 1.9;

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const rowsOf = (count, per) => Math.max(1, Math.ceil(count / per));
const gapOf = (size) => (size < 12 ? 1 : 2);

/** Return the layout after another one. If no lane got more or fewer tiles, everything stays at its place. */
export function nextLayout(before, lanes, room, kind) {
  const key = JSON.stringify([
    room,
    kind,
    lanes.map((lane) => [lane.key, lane.title, lane.tiles.length, lane.loads.length, lane.alarm]),
  ]);
  if (before?.key !== key) return { ...layoutOf(lanes, room, { before: before?.kind, kind }), key };
  const now = new Map(lanes.map((lane) => [lane.key, lane]));
  return { ...before, lanes: before.lanes.map((placed) => ({ ...placed, lane: now.get(placed.lane.key) })) };
}

/**
 * `before`: the present kind, so that a single additional task does not change it. `kind`: for small tiles,
 * "blocks" or "rows".
 */
export function layoutOf(lanes, room, { before = "", kind = "blocks" } = {}) {
  const named = namedLayout(lanes, room);
  const most = room.wall ? room.height : room.screen * (before === "named" ? 1.8 : 1.5);
  if (named.height <= most) return named;
  return kind === "rows" ? rowsLayout(lanes, room) : blocksLayout(lanes, room);
}

/** Return the box of a lane's tile by its position. */
export function boxOf({ tiles }, at) {
  return {
    x: tiles.x + (at % tiles.per) * tiles.across,
    y: tiles.y + Math.floor(at / tiles.per) * tiles.down,
    width: tiles.width,
    height: tiles.height,
  };
}

// -- named tiles --------------------------------------------------------------------------------------------
function namedLayout(lanes, room) {
  if (!room.wall) return namedWith(lanes, room, 1);
  const least = namedWith(lanes, room, 1.2);
  const perOf = (layout) => layout.lanes[0]?.tiles.per;
  const needed = Math.min(perOf(least), Math.max(...lanes.map((lane) => lane.tiles.length)));
  let unit = 1.2 * GROWTH;
  let found = least;
  for (; unit > 1.2; unit -= 0.06) {
    found = namedWith(lanes, room, unit);
    // Only enlarge tiles if their names still fit.
    const whole = found.lanes[0]?.tiles.width >= NAMED.growing * unit;
    if (found.height <= room.height && whole && perOf(found) >= needed) return airy(found, room);
  }
  return airy(least, room);
}

function namedWith(lanes, room, unit) {
  const head = room.phone ? 0 : NAMED.head * unit;
  const across = room.width - head + NAMED.gap;
  const fit = (width) => Math.max(1, Math.floor(across / (width * unit + NAMED.gap)));
  const longest = Math.max(0, ...lanes.map((lane) => lane.tiles.length));
  const per = room.phone ? 3 : Math.max(3, Math.min(Math.max(longest, fit(NAMED.tile)), fit(NAMED.least)));
  const step = across / per;
  const height = (room.phone ? 40 : NAMED.height) * unit;
  const pad = NAMED.pad * unit;
  let y = 0;
  const placed = lanes.map((lane) => {
    const text = (lane.loads.length ? NAMED.text : 21) * unit;
    const rows = rowsOf(lane.tiles.length, per);
    const tiles = lane.tiles.length || !room.phone ? rows * (height + NAMED.gap) - NAMED.gap : 0;
    const top = y + pad + (room.phone ? text + 8 : 0);
    const whole = 2 * pad + (room.phone ? text + 8 + tiles : Math.max(text, tiles));
    const box = {
      x: head,
      y: top,
      per,
      width: step - NAMED.gap,
      height,
      across: step,
      down: height + NAMED.gap,
    };
    const found = {
      lane,
      x: 0,
      y,
      width: room.width,
      height: whole,
      head: { x: 0, y: y + pad, width: room.phone ? room.width : head - 20 * unit },
      tiles: box,
    };
    y += whole;
    return found;
  });
  return { kind: "named", unit, height: y, titles: [], lanes: placed };
}

/** On a large screen, distribute some of the remaining height among the lanes. */
function airy(layout, room) {
  const more = Math.max(0, Math.min((room.height - layout.height) / layout.lanes.length, 16 * layout.unit));
  const lanes = layout.lanes.map((one, at) => {
    const lower = more * (at + 0.5);
    return {
      ...one,
      y: one.y + more * at,
      height: one.height + more,
      head: { ...one.head, y: one.head.y + lower },
      tiles: { ...one.tiles, y: one.tiles.y + lower },
    };
  });
  return { ...layout, height: layout.height + more * layout.lanes.length, lanes };
}

// -- small tiles: a block for each node
// ---------------------------------------------------------------------------------------------------
function blocksLayout(lanes, room) {
  const unit = room.wall ? 1.2 : 1;
  const parts = partsOf(lanes, room);
  const least = room.phone ? SMALL.leastOnPhone : SMALL.least;
  for (let size = SMALL.largest; ; size--) {
    const grids = Array.from({ length: 6 }, (_, more) => gridOf(size, 7 + more, room, unit)).map((grid) => ({
      grid,
      height: sum(parts.map((part) => heightOf(part, grid))),
    }));
    const fit = grids.filter(({ height }) => height <= room.height);
    if (fit.length) {
      return placedBlocks(parts, smallest(fit, ({ grid }) => missing(lanes, grid.per)).grid, unit);
    }
    if (size === least) return placedBlocks(parts, smallest(grids, ({ height }) => height).grid, unit);
  }
}

const smallest = (list, weigh) => list.reduce((best, one) => (weigh(one) < weigh(best) ? one : best));

/** Return the number of tiles missing in the last rows, as complete blocks look calmer. */
const missing = (lanes, per) =>
  sum(lanes.map((lane) => rowsOf(lane.tiles.length, per) * per - lane.tiles.length));

/** On a phone, show lanes with problems first. */
function partsOf(lanes, room) {
  const nowhere = lanes.filter((lane) => lane.key === "nowhere");
  const nodes = lanes.filter((lane) => lane.key !== "nowhere");
  const alarming = room.phone ? nodes.filter((lane) => lane.alarm) : [];
  const rest = alarming.length ? nodes.filter((lane) => !lane.alarm) : nodes;
  return [
    { lanes: nowhere, whole: true },
    { title: `${alarming.length} ${alarming.length === 1 ? "node" : "nodes"} to check`, lanes: alarming },
    {
      title: alarming.length ? `${rest.length} ${rest.length === 1 ? "other node" : "other nodes"}` : "",
      lanes: rest,
    },
  ].filter((part) => part.lanes.length);
}

function gridOf(size, per, room, unit) {
  const gap = gapOf(size);
  const width = Math.max(SMALL.narrowest * unit, per * (size + gap) - gap);
  const columns = Math.max(1, Math.floor((room.width + SMALL.gap) / (width + SMALL.gap)));
  const even = columns > 1 ? (room.width - width) / (columns - 1) : width;
  return {
    size,
    gap,
    per,
    width,
    columns,
    room: room.width,
    step: Math.min(even, width * 1.3),
    head: SMALL.head * unit,
    below: SMALL.gap * unit,
  };
}

const perOf = (part, grid) =>
  part.whole ? Math.max(1, Math.floor((grid.room + grid.gap) / (grid.size + grid.gap))) : grid.per;
const titleOf = (part, grid) => (part.title ? grid.head * 1.6 : 0);

/** Arrange lanes side by side, and return the height of each row of them. */
function shelvesOf(part, grid) {
  const columns = part.whole ? 1 : grid.columns;
  const per = perOf(part, grid);
  const shelves = [];
  for (let at = 0; at < part.lanes.length; at += columns) {
    const lanes = part.lanes.slice(at, at + columns);
    const rows = Math.max(...lanes.map((lane) => rowsOf(lane.tiles.length, per)));
    shelves.push({ lanes, height: grid.head + rows * (grid.size + grid.gap) + grid.below });
  }
  return shelves;
}

const heightOf = (part, grid) =>
  titleOf(part, grid) + sum(shelvesOf(part, grid).map((shelf) => shelf.height));

function placedBlocks(parts, grid, unit) {
  const { size, gap } = grid;
  const titles = [];
  const placed = [];
  let y = 0;
  for (const part of parts) {
    const width = part.whole ? grid.room : grid.width;
    y += titleOf(part, grid);
    if (part.title) titles.push({ text: part.title, x: 0, y: y - grid.head * 0.6 });
    for (const shelf of shelvesOf(part, grid)) {
      for (const [at, lane] of shelf.lanes.entries()) {
        const x = Math.round(at * grid.step);
        const tiles = {
          x,
          y: Math.round(y + grid.head),
          per: perOf(part, grid),
          width: size,
          height: size,
          across: size + gap,
          down: size + gap,
        };
        placed.push({ lane, x, y, width, height: shelf.height - grid.below, head: { x, y, width }, tiles });
      }
      y += shelf.height;
    }
  }
  return { kind: "blocks", unit, height: y, titles, lanes: placed };
}

// -- small tiles: a row for each service
// --------------------------------------------------------------------------------------------------
function rowsLayout(lanes, room) {
  const unit = room.wall ? 1.2 : 1;
  const longest = Math.max(...lanes.map((lane) => lane.title.length + (lane.failed ? 9 : 0)));
  const head = Math.min(Math.max(SMALL.narrowest, longest * 7 + 14) * unit, room.width / 3);
  const least = room.phone ? SMALL.leastOnPhone : SMALL.least;
  const perWith = (size) => Math.max(1, Math.floor((room.width - head + gapOf(size)) / (size + gapOf(size))));
  const highWith = (lane, size) =>
    Math.max(rowsOf(lane.tiles.length, perWith(size)) * (size + gapOf(size)), 12 * unit) + 6 * unit;
  let size = SMALL.largest / 2;
  while (size > least && sum(lanes.map((lane) => highWith(lane, size))) > room.height) size--;
  const step = size + gapOf(size);
  let y = 0;
  const placed = lanes.map((lane) => {
    const height = highWith(lane, size);
    const tiles = {
      x: Math.round(head),
      y: Math.round(y),
      per: perWith(size),
      width: size,
      height: size,
      across: step,
      down: step,
    };
    const found = {
      lane,
      x: 0,
      y,
      width: room.width,
      height: height - 6 * unit,
      head: { x: 0, y: y + (Math.min(size, 12 * unit) - 12 * unit) / 2, width: head - 8 },
      tiles,
    };
    y += height;
    return found;
  });
  return { kind: "rows", unit, height: y, titles: [], lanes: placed };
}
