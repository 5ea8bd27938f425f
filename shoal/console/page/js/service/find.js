// Searches tables. A row matches if it has every word. Pure.

/** True if `text` (in lower case) has all the words, and none of those with a minus before them. */
export const hasAll = (text, words) =>
  words.every((word) =>
    word.length > 1 && word[0] === "-" ? !text.includes(word.slice(1)) : text.includes(word),
  );
export const wordsOf = (typed) => typed.toLowerCase().split(/\s+/).filter(Boolean);
