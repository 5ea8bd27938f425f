// The lines of a log: limited in memory, sorted by time, and searchable. Pure.

const STYLES = /\u001b\[[\d;:]*m/g;
const STEERS = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;

const SHORT = { "\u001b": "\\e", "\r": "\\r" };

/**
 * Return a line for display: without colours of a terminal, and with all other control characters and those
 * that reorder text escaped.
 */
export const readable = (text) =>
  text
    .replace(STYLES, "")
    .replace(STEERS, (mark) => SHORT[mark] ?? `\\u${mark.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Return a key that is the same each time a line arrives. */
export const keyOf = ({ at, task, text }) => `${at} ${task} ${readable(text)}`;

/** True if a line has all the words, in any order. */
export function hasWords(line, words) {
  const text = line.text.toLowerCase();
  return words.every((word) => text.includes(word));
}
export const wordsOf = (text) => text.toLowerCase().split(/\s+/).filter(Boolean);

/**
 * The last lines, limited by number and characters. Each is {at, task, node, error, text}, and gets a
 * `number` that only grows.
 */
export class LogLines {
  constructor({ most = 20_000, letters = 8_000_000 } = {}) {
    Object.assign(this, { bounds: { most, mostLetters: letters }, next: 0 });
    this.clear();
  }

  /** The time of the newest line. Some of our own lines have none. */
  get newest() {
    return this.lines.findLast(({ at }) => at)?.at;
  }

  /**
   * Add lines. Those of several tasks arrive slightly out of order, so each is inserted by its time. Returns
   * true if all were the newest.
   */
  add(items) {
    let inOrder = true;
    for (const item of items) {
      const line = this.lineOf(item);
      let place = this.lines.length;
      while (place > 0 && line.at && this.lines[place - 1].at > line.at) place -= 1;
      inOrder &&= place === this.lines.length;
      if (place === this.lines.length) this.lines.push(line);
      else this.lines.splice(place, 0, line);
    }
    this.forget();
    return inOrder;
  }

  lineOf(item) {
    const line = {
      ...item,
      text: readable(item.text.slice(0, this.bounds.mostLetters / 8)),
      number: this.next++,
    };
    this.letters += line.text.length;
    return line;
  }

  /**
   * Add older lines, in their order. They do not count for the limit. The present lines are merged with them
   * by time.
   */
  addOlder(items) {
    const before = this.letters;
    const older = items.map((item) => this.lineOf(item));
    const all = [];
    for (const line of this.lines) {
      while (older.length && line.at && older[0].at <= line.at) all.push(older.shift());
      all.push(line);
    }
    Object.assign(this, {
      lines: [...all, ...older],
      most: this.most + items.length,
      mostLetters: this.mostLetters + this.letters - before,
      forgotten: 0,
    });
  }

  forget() {
    let gone = 0;
    while (
      this.lines.length - gone > this.most ||
      (this.letters > this.mostLetters && gone < this.lines.length - 1)
    ) {
      this.letters -= this.lines[gone++].text.length;
    }
    if (gone) this.lines.splice(0, gone);
    this.forgotten += gone;
  }

  clear() {
    Object.assign(this, { ...this.bounds, lines: [], letters: 0, forgotten: 0 });
  }
}
