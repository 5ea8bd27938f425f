// The page's streams: one WebSocket with numbered channels. After a lost connection it reconnects by itself,
// but its channels must be opened again.

const SOONEST = 250;
const LATEST = 4000;

export function createLive(address = `${location.origin.replace("http", "ws")}/live`) {
  const channels = new Map();
  let socket;
  let next = 1;
  let wait = SOONEST;
  let timer;

  function connect() {
    clearTimeout(timer);
    socket = new WebSocket(address);
    socket.onopen = () => {
      wait = SOONEST;
      for (const [number, channel] of channels) {
        say({ open: number, channel: channel.name, parameters: channel.parameters });
      }
    };
    socket.onmessage = (message) => heed(JSON.parse(message.data));
    socket.onclose = () => {
      const lost = [...channels.values()];
      channels.clear();
      timer = setTimeout(connect, wait);
      wait = Math.min(wait * 2, LATEST);
      for (const channel of lost) channel.ended?.({ status: 0, message: "Cannot reach the console server." });
    };
  }

  function say(what) {
    if (socket?.readyState === WebSocket.OPEN) socket.send(JSON.stringify(what));
  }

  function heed({ of, items, ended, status }) {
    const channel = channels.get(of);
    if (items) channel?.callback(items);
    else if (channels.delete(of)) channel.ended?.({ status, message: ended });
  }

  return {
    /**
     * Open a channel. callback(items): all items that arrived together. ended({status, message}): called once
     * if the channel ends by itself; status 0 is a lost connection. Returns the function that closes the
     * channel.
     */
    subscribe(name, parameters, callback, ended) {
      const number = next++;
      channels.set(number, { name, parameters, callback, ended });
      if (!socket) connect();
      else say({ open: number, channel: name, parameters });
      return () => channels.delete(number) && say({ close: number });
    },
    /** Connect anew, as the other side is silent. All channels end, as after a lost connection. */
    leave() {
      const left = socket;
      if (left?.readyState === WebSocket.OPEN) left.close();
      left?.onclose?.(); // the browser would wait for an answer of the other side
      if (left) left.onclose = left.onmessage = undefined;
    },
    /** Reconnect now, without waiting for the next attempt. */
    tryNow() {
      if (socket?.readyState === WebSocket.CLOSED) connect();
    },
  };
}
