// Repeats a request while the page is visible, for data that no event reports.

/**
 * `told(answer)` gets the result of `ask()`, or undefined if the request failed. `every`: milliseconds, or
 * a function that returns them. Returns {again, end}. A response that a later one has overtaken is dropped.
 */
export function createAsking(ask, every, told) {
  let timer;
  let over = false;
  let sent = 0;
  let received = 0;

  async function again() {
    clearTimeout(timer);
    const request = ++sent;
    const answer = document.hidden ? undefined : await ask().catch(() => undefined);
    if (over || request < received) return;
    received = request;
    if (!document.hidden) told(answer);
    clearTimeout(timer);
    timer = setTimeout(again, typeof every === "function" ? every() : every);
  }

  const seen = () => document.hidden || again();
  document.addEventListener("visibilitychange", seen);
  again();
  return {
    again,
    end() {
      over = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", seen);
    },
  };
}
