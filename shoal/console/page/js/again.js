// A bad line loses requests. What only reads is asked for again, and the heading says so meanwhile.

/** Milliseconds before the second attempt, and before the third. */
const PAUSES = [300, 1500];

/** How many calls have lost a request and still wait for an answer. */
let waiting = 0;

/**
 * Return what `ask(attempt)` returns, after three attempts at most. `isLost(error)`: whether another one
 * makes sense.
 */
export async function again(ask, isLost = () => true) {
  let attempt = 0;
  try {
    for (;;) {
      try {
        return await ask(attempt);
      } catch (error) {
        if (attempt === PAUSES.length || !isLost(error)) throw error;
      }
      if (attempt === 0) tell(+1);
      await new Promise((done) => setTimeout(done, PAUSES[attempt]));
      attempt += 1;
    }
  } finally {
    if (attempt > 0) tell(-1);
  }
}

function tell(more) {
  waiting += more;
  const notice = document.querySelector("#again");
  if (notice) notice.hidden = waiting === 0;
}
