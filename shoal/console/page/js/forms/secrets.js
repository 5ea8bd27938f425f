// Helpers for forms that create secrets or refer to them.

import { natural } from "../words.js";

/** The value of a select's option for creating a secret. No secret can have this name. */
export const NEW_SECRET = "+";

/**
 * Encode text as the API expects the data of secrets and configs.
 * @param {string} text
 */
export const base64 = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/**
 * Return the sorted names of the secrets that the user can see.
 * @param {{secrets: Map<string, {Spec: {Name: string}}>}} cluster
 */
export const secretNames = (cluster) =>
  [...cluster.secrets.values()].map(({ Spec }) => Spec.Name).sort(natural);

/**
 * Return `name`, with a numeric suffix if it is taken.
 * @param {string} name
 * @param {string[]} taken
 */
export function uniqueName(name, taken, separator = "-") {
  const isTaken = (/** @type {string} */ candidate) =>
    taken.some((other) => other.toLowerCase() === candidate.toLowerCase());
  let candidate = name;
  for (let suffix = 2; isTaken(candidate); suffix++) candidate = `${name}${separator}${suffix}`;
  return candidate;
}

/**
 * Return a password of 24 letters and digits (142 bits), which needs no escaping in a URL.
 * @param {(bytes: Uint8Array<ArrayBuffer>) => Iterable<number>} [random]
 */
export function newPassword(random = (bytes) => crypto.getRandomValues(bytes)) {
  const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
  let password = "";
  while (password.length < 24) {
    const [byte] = random(new Uint8Array(1));
    // Larger bytes would favor the start of the alphabet.
    if (byte < 4 * alphabet.length) password += alphabet[byte % alphabet.length];
  }
  return password;
}
