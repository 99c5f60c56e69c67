// Base direction of a block of text.

const RIGHT_TO_LEFT = /[\p{sc=Arabic}\p{sc=Hebrew}\p{sc=Syriac}\p{sc=Thaana}\p{sc=Nko}\p{sc=Adlam}]/u;
/** Code, formulas and addresses, which are in Latin letters whatever the language around them. */
const NOT_PROSE = /```[^]*?(```|$)|`[^`\n]*`|\$\$[^]*?\$\$|\$[^$\n]+\$|\\\(.*?\\\)|https?:\/\/\S+/g;

/**
 * Returns "rtl" or "ltr" by the share of right-to-left words, or undefined if `text` has no words.
 *
 * The browser's `dir="auto"` looks only at the first letter, so it scrambles an Arabic sentence that starts with "Python".
 */
export function direction(text) {
  const words = text.slice(0, 4000).replace(NOT_PROSE, " ").match(/\p{L}[\p{L}\p{M}]*/gu);
  if (!words) return undefined;
  const share = words.filter((word) => RIGHT_TO_LEFT.test(word)).length / words.length;
  // Latin terms in Arabic text are far more common than the reverse.
  return share >= (RIGHT_TO_LEFT.test(words[0]) ? 0.2 : 0.33) ? "rtl" : "ltr";
}
