// The session of this browser at the console that the swarm serves: its end, and the next one.

import { ownName } from "./rights.js";

/** Milliseconds between two looks whether somebody has signed in again. */
const EVERY = 5000;

/** Sign out, and open the page for signing in. Throws an error that says so if the session may remain. */
export async function signOut(api) {
  try {
    await api.post("/sign-out");
  } catch (error) {
    const reason = error.status === 0 ? "Cannot reach the cluster." : error.message;
    throw new Error(`Sign-out failed, so you may still be signed in. ${reason}`, { cause: error });
  }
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
