// Gives each stack, and each service without one, one of ten hues. Pure, so it is the same on every screen
// and every day.

const STACK = "com.docker.stack.namespace";

export const HUES = 10;

/**
 * Return a Map from service ID to 0..9: from a hash of the stack's name or the service's ID, or the next free
 * number if an older one has it.
 */
export function huesOf(services) {
  const hues = new Map();
  const taken = new Set();
  const ofStacks = new Map();
  const oldest = [...services.values()].sort((one, other) =>
    one.CreatedAt < other.CreatedAt ? -1 : one.CreatedAt > other.CreatedAt ? 1 : one.ID < other.ID ? -1 : 1,
  );
  for (const { ID: id, Spec: spec } of oldest) {
    const stack = spec?.Labels?.[STACK];
    let hue = ofStacks.get(stack) ?? hash(stack ?? id) % HUES;
    while (!ofStacks.has(stack) && taken.size < HUES && taken.has(hue)) hue = (hue + 1) % HUES;
    taken.add(hue);
    hues.set(id, hue);
    if (stack) ofStacks.set(stack, hue);
  }
  return hues;
}

/** The FNV-1a hash. */
function hash(text) {
  let value = 0x811c9dc5;
  for (let at = 0; at < text.length; at++) value = Math.imul(value ^ text.charCodeAt(at), 0x01000193) >>> 0;
  return value;
}
