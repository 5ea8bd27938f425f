// Animates changes of tiles. No animation repeats, and if many tiles change at once, none is animated.

/** Number of changes in a second up to which they are animated. */
const MOST = 30;
export const still = matchMedia("(prefers-reduced-motion: reduce)");
/** Milliseconds of the longest animation. */
export const LONGEST = 400;

const FROM = {
  starts: [{ opacity: 0 }, 120],
  serves: [{ clipPath: "inset(100% 0 0 0)" }, 240],
  stops: [{ clipPath: "inset(0 0 0 0)", fillOpacity: 0.3 }, 240],
};

let begun = 0;
let count = 0;
let before = 0;

/** True if this change should be animated. Call it once for each change, as it counts them. */
export function isSeen() {
  const now = performance.now();
  if (now - begun > 1000) [begun, before, count] = [now, now - begun > 2000 ? 0 : count, 0];
  count += 1;
  return !still.matches && Math.max(count, before) <= MOST;
}

/** Animate a new state. A failure appears at once. */
export function move(element, state) {
  if (FROM[state]) element.animate([FROM[state][0], {}], FROM[state][1]);
}
