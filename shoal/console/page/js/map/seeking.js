// Finds places on the map: from a point, or from another place and a direction. Pure.
//
// A place is {lane, tile}: the lane's key, and the tile's ID, or "" for the lane's head.

import { boxOf } from "./layout.js";

const within = (x, y, box) => x >= box.x && x < box.x + box.width && y >= box.y && y < box.y + box.height;

export function placeAt(layout, x, y) {
  const placed = layout.lanes.find((one) => within(x, y, one));
  if (!placed) return null;
  const { tiles, lane } = placed;
  const column = Math.floor((x - tiles.x) / tiles.across);
  const row = Math.floor((y - tiles.y) / tiles.down);
  const tile =
    column >= 0 && column < tiles.per && row >= 0 ? lane.tiles[row * tiles.per + column] : undefined;
  if (tile) return { lane: lane.key, tile: tile.id };
  return within(x, y, headBox(placed)) ? { lane: lane.key, tile: "" } : null;
}

/** Return the present position of a place; null if it no longer exists. */
export function find(layout, place) {
  const placed = place && layout.lanes.find((one) => one.lane.key === place.lane);
  if (!placed) return null;
  if (!place.tile) return { lane: placed.lane, tile: null, box: headBox(placed) };
  const at = placed.lane.tiles.findIndex((tile) => tile.id === place.tile);
  return at < 0 ? null : { lane: placed.lane, tile: placed.lane.tiles[at], box: boxOf(placed, at) };
}

function headBox({ head, tiles, x, height, y }) {
  const above = tiles.y > head.y && tiles.x <= x + 1;
  return {
    x: head.x,
    y: head.y,
    width: head.width,
    height: above ? tiles.y - head.y - 2 : Math.min(height, y + height - head.y),
  };
}

const DIRECTIONS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };

/** Return the nearest place in the direction of an arrow key; null at the edge of the map. */
export function neighbour(layout, place, key) {
  const from = find(layout, place)?.box;
  const [right, down] = DIRECTIONS[key];
  if (!from) return null;
  let best = null;
  let least = Infinity;
  const weigh = (box, lane, tile) => {
    const [ahead, aside] = right
      ? [gap(from, box, "x", "width", right), apart(from, box, "y", "height")]
      : [gap(from, box, "y", "height", down), apart(from, box, "x", "width")];
    const far = ahead + aside * 3;
    if (ahead >= 0 && far < least) [best, least] = [{ lane, tile }, far];
  };
  for (const placed of layout.lanes) {
    weigh(headBox(placed), placed.lane.key, "");
    placed.lane.tiles.forEach((tile, at) => weigh(boxOf(placed, at), placed.lane.key, tile.id));
  }
  return best;
}

/** Return the distance between the facing sides; negative if the box is in the other direction. */
const gap = (from, to, start, size, way) =>
  (way > 0 ? to[start] - from[start] - from[size] : from[start] - to[start] - to[size]) + 0.5;

/** Return the distance of the centres across the direction. */
const apart = (from, to, start, size) => {
  const middle = from[start] + from[size] / 2;
  return (
    Math.max(0, to[start] - middle, middle - to[start] - to[size]) +
    Math.abs(to[start] + to[size] / 2 - middle) / 1000
  );
};
