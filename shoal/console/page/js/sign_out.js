// The session of this browser at the console that the swarm serves: its end, and the next one.

import { ownName } from "./rights.js";

/** Milliseconds between two looks whether somebody has signed in again. */
const EVERY = 5000;

/** Sign out, and open the page for signing in. */
export async function signOut(api) {
  await api.post("/sign-out");
  location.assign("/");
}

/** Return who is signed in: "" for nobody, and undefined if the swarm does not answer. */
export async function signedIn() {
  try {
    const answer = await fetch("/api/shoal/whoami");
    return answer.ok ? (await answer.json()).Name : answer.status === 401 ? "" : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Call `goOn` once the person of this page has signed in again, in another tab. For somebody else, load the
 * page anew.
 */
export function awaitSignIn(goOn) {
  async function look() {
    const name = await signedIn();
    if (!name || isOver) return;
    isOver = true;
    clearInterval(timer);
    removeEventListener("focus", look);
    if (name === ownName) goOn();
    else location.reload();
  }
  let isOver = false;
  const timer = setInterval(look, EVERY);
  addEventListener("focus", look);
}
