// Worker that parses Markdown, highlights code and typesets formulas, so that none of this delays a frame.
//
// For each text, it returns sections of blocks, each a node as JSON: `{ tag, attributes, children }` or
// `{ tag, attributes, html }`. Tags and attribute names are constants of this file; `html` is untrusted. Long blocks are
// split into rows, items or lines, so that the page can replace only the part that changed.
import { direction } from "./direction.js";
import { Marked, Renderer } from "./marked.js";

const escape = (text) => text.replace(/[&<>"]/g, (it) => `&#${it.charCodeAt(0)};`);

const DISPLAY_MATH = /^ {0,3}(?:\$\$((?:(?!\$\$)[^])+)\$\$|\\\[((?:(?!\\\])[^])+)\\\])[ \t]*(?:\n|$)/;
/** Pandoc's rule for `$`, which leaves "$5 and $10" alone, and the padded `$ x $` that some models write. */
const DOLLAR_MATH = /\$(?:(?![\s$])((?:\\.|[^\\$`\n])*?(?:\\.|[^\s\\$`]))\$(?=(?:th|s)\b|\W|$)| (?!\d[\d.,]* \p{L}{2})((?:\\.|[^\\$`\n])+?) \$(?! ?\w*\d))/u;
/** In `\[1\]` or `\[sic\]`, the backslashes only escape brackets. */
const INLINE_MATH = new RegExp(String.raw`^(?:\$\$([^]+?)\$\$|\\\[(?![\p{L}\d ,.]*\\\])([^]+?)\\\]|\\\(([^]+?)\\\)|${DOLLAR_MATH.source})`, "u");

/** Maximum table cells in a text. Short rows are padded, so a few kilobytes could otherwise make a million. */
const TABLE_CELLS_MAX = 20_000;

let hasMath = false;
let cellCount = 0;

function mathToken(type, match, isDisplay) {
  hasMath = true;
  return { type, raw: match[0], tex: match.slice(1).find(Boolean), isDisplay };
}

const firstBlock = (source) => source.slice(0, source.indexOf("\n\n") + 1 || undefined);

const marked = new Marked({
  breaks: true,
  extensions: [{
    name: "displayMath",
    level: "block",
    start: (source) => /(?<=\n) {0,3}(\$\$|\\\[)/.exec(firstBlock(source))?.index,
    tokenizer(source) {
      const match = DISPLAY_MATH.exec(source);
      return match && mathToken("displayMath", match, true);
    },
  }, {
    name: "math",
    level: "inline",
    start: (source) => /\$|\\[([]/.exec(source)?.index,
    tokenizer(source) {
      const match = INLINE_MATH.exec(source);
      return match && mathToken("math", match, Boolean(match[1] ?? match[2]));
    },
    renderer: (token) => typeset(token),
  }, {
    // As in [1] or [2, 3]. Each number opens its source.
    name: "citation",
    level: "inline",
    tokenizer(source) {
      const [raw, numbers] = /^\[(\d{1,4}(?:, *\d{1,4})*)\](?!\()/.exec(source) ?? [];
      if (raw && !this.lexer.tokens.links?.[numbers]) return { type: "citation", raw };
    },
    renderer: ({ raw }) => raw.replace(/\[?\d+\]?/g, '<span class="citation">$&</span>'),
  }],
  hooks: {
    // An asterisk in a formula must not close an emphasis.
    emStrongMask: (source) => source.replace(new RegExp(DOLLAR_MATH, "gu"), (it) => `[${"a".repeat(it.length - 2)}]`),
  },
  // Returning false selects marked's own method.
  tokenizer: {
    // HTML stays text, as in "Vec<String>", except for a few inline tags that Markdown lacks.
    html() {},
    tag(source) {
      const [raw] = /^<(br ?\/?|\/?(sub|sup|kbd))>/i.exec(source) ?? [];
      return raw && { type: "html", raw, text: raw };
    },
    table(source) {
      const [, , delimiters = "", rows = ""] = this.rules.block.table.exec(source) ?? [];
      cellCount += (delimiters.match(/-+/g)?.length ?? 0) * rows.split("\n").length;
      if (cellCount > TABLE_CELLS_MAX) throw new RangeError("too many table cells");
      return false;
    },
    // A line with only "=" in a formula does not underline a heading.
    lheading: (source) => (/\$\$|\\\[/.test(firstBlock(source)) ? undefined : false),
  },
  renderer: {
    // Loading an image would send its address, and any secret in it, to a server of the model's choice.
    image: ({ href, text }) => `<a href="${escape(href)}">Image: ${escape(text || href)}</a>`,
    checkbox: () => "",
    // In right-to-left text, "C++" would read "++C". The style sheet adds a left-to-right mark, which is not copied.
    text(token) {
      if (token.tokens || !/\b[CF](\+\+|#)/.test(token.text)) return false;
      return Renderer.prototype.text.call(this, token).replace(/\b[CF](\+\+|#)/g, '<span class="latin-name">$&</span>');
    },
  },
});

/** First code points of the letters and digits of each `mathvariant`, and letters that Unicode has elsewhere. */
const MATH_ALPHABETS = {
  bold: [0x1d400, 0x1d7ce],
  "bold-italic": [0x1d468, 0x1d7ce],
  script: [0x1d49c, 0x30, "\u212c\u2130\u2131\u210b\u2110\u2112\u2133\u211b\u212f\u210a\u2134"],
  fraktur: [0x1d504, 0x30, "\u212d\u210c\u2111\u211c\u2128"],
  "double-struck": [0x1d538, 0x1d7d8, "\u2102\u210d\u2115\u2119\u211a\u211d\u2124"],
  "sans-serif": [0x1d5a0, 0x1d7e2],
  monospace: [0x1d670, 0x1d7f6],
};

/** Replaces `mathvariant` by Unicode's mathematical letters. Chromium ignores it, and would show \mathbb{R} as R. */
const applyMathVariants = (mathml) => mathml.replace(/ mathvariant="([a-z-]+)">([A-Za-z\d]+)</g, (all, variant, text) => {
  if (!MATH_ALPHABETS[variant]) return all;
  const [letters, digits, exceptions = ""] = MATH_ALPHABETS[variant];
  const styled = (char) => {
    const code = char.charCodeAt(0);
    const regular = char <= "9" ? digits + code - 0x30 : letters + code - (char <= "Z" ? 0x41 : 0x61 - 26);
    return [...exceptions].find((it) => it.normalize("NFKC") === char) ?? String.fromCodePoint(regular);
  };
  return `>${[...text].map(styled).join("")}<`;
});

/** Returns a formula as MathML, or as its source if it is invalid. */
function typeset({ raw, tex, isDisplay }) {
  try {
    const mathml = self.katex.renderToString(tex, { output: "mathml", displayMode: isDisplay, strict: false, maxSize: 20 });
    // The sanitizer would drop these parts, but keep the annotation's text.
    const plain = mathml.replace(/<annotation[^]*<\/annotation>|<\/?semantics>| style="[^"]*"/g, "");
    // Browsers put no space after a function name, as in "sin x".
    return applyMathVariants(plain).replace(/<mo>\u2061<\/mo>(?!<mo|<\/mrow>)/g, '<mo rspace="0.17em">\u2061</mo>');
  } catch {
    return `<code>${escape(raw.trim())}</code>`;
  }
}

const LANGUAGE_ALIASES = { "c++": "cpp", "c#": "csharp", console: "bash", golang: "go", jsonc: "json", rs: "rust", zsh: "bash" };

/** Returns the highlighted lines of `code` as HTML. */
function highlight(code, language) {
  const grammar = self.Prism?.languages?.[LANGUAGE_ALIASES[language] ?? language];
  const lines = [""];
  const add = (token, type) => {
    if (Array.isArray(token)) return token.forEach((it) => add(it, type));
    if (typeof token !== "string") return add(token.content, `${token.type} ${[token.alias ?? []].flat().join(" ")}`);
    token.split("\n").forEach((text, index) => {
      if (index > 0) lines.push("");
      lines[lines.length - 1] += type && text ? `<span class="token ${type}">${escape(text)}</span>` : escape(text);
    });
  };
  add(typeof grammar === "object" ? self.Prism.tokenize(code, grammar) : code);
  return lines;
}

// The browser lays out a table or a run of text as a whole, so very long ones are divided.
const CODE_LINES_MAX = 40;
const TABLE_ROWS_MAX = 200;
const LIST_ITEMS_MAX = 100;
const LINE_CHARS_MAX = 4000;
/** Blocks per section. The style sheet lets the browser skip sections that are out of view. */
const SECTION_BLOCKS = 24;

const chunksOf = (items, size) => Array.from({ length: Math.ceil(items.length / size) || 1 }, (_, index) => items.slice(index * size, (index + 1) * size));

const element = (tag, attributes, children) => ({ tag, attributes, children });
const leaf = (tag, attributes, html) => ({ tag, attributes, html });
const inline = (tokens) => marked.Parser.parseInline(tokens, marked.defaults);

function codeBlock({ text, lang }) {
  const language = /^\S*/.exec(lang ?? "")[0].toLowerCase();
  const chunks = chunksOf(highlight(text, language), CODE_LINES_MAX).map((lines) => leaf("span", {}, `${lines.join("\n")}\n`));
  return element("div", { class: "code", dir: "ltr" }, [
    element("div", {}, [leaf("span", {}, escape(language)), leaf("button", { type: "button", "aria-label": "Copy code" }, "Copy")]),
    element("pre", { tabindex: 0 }, [element("code", {}, chunks)]),
  ]);
}

function paragraph({ text, tokens }) {
  const lines = [[]];
  const sentences = (token) => token.text.split(/(?<=[.!?] |\u3002)/).map((it) => ({ type: "text", raw: it, text: it }));
  let length = 0;
  for (const token of tokens.flatMap((it) => (it.type === "text" && text.length > LINE_CHARS_MAX ? sentences(it) : it))) {
    if (token.type !== "br") lines.at(-1).push(token);
    length += token.raw.length;
    if (token.type === "br" || (length > LINE_CHARS_MAX && /[ \u3002]$/.test(token.raw))) {
      lines.push([]);
      length = 0;
    }
  }
  const line = (it) => leaf("span", { dir: direction(it.map(({ raw }) => raw).join("")) }, inline(it));
  return element("p", { dir: direction(text) }, lines.map(line));
}

function table({ header, rows, raw }) {
  const cell = (tag) => ({ text, tokens, align }) => leaf(tag, { class: align, dir: direction(text) }, inline(tokens));
  const head = element("thead", {}, [element("tr", {}, header.map((it) => cell(it.text ? "th" : "td")(it)))]);
  const body = (chunk) => element("tbody", {}, chunk.map((row) => element("tr", {}, row.map(cell("td")))));
  const tables = chunksOf(rows, TABLE_ROWS_MAX).map((chunk) => element("table", {}, [head, body(chunk)]));
  return element("div", { class: "table", tabindex: 0, dir: direction(raw) }, tables);
}

function listItem({ task, checked, tokens }) {
  if (!task) return element("li", {}, blocks(tokens));
  const checkbox = element("input", { type: "checkbox", disabled: "", checked: checked ? "" : null, "aria-label": "Done" }, []);
  return element("li", { class: "task" }, [checkbox, ...blocks(tokens)]);
}

function list({ ordered, start, items, raw }) {
  const part = (chunk, index) => element(ordered ? "ol" : "ul", { start: ordered ? start + index * LIST_ITEMS_MAX : null, dir: direction(raw) }, chunk.map(listItem));
  const parts = chunksOf(items, LIST_ITEMS_MAX).map(part);
  return parts.length > 1 ? element("div", { class: "long-list" }, parts) : parts[0];
}

/** Markdown depths of the headings above the current position. */
let outline = [];

function heading({ depth, text, tokens }) {
  // Screen readers expect levels without gaps, below the page's h1.
  outline = [...outline.filter((it) => it < depth), depth];
  return leaf(`h${Math.min(6, outline.length + 1)}`, { class: `depth-${depth}`, dir: direction(text) }, inline(tokens));
}

const BLOCKS = {
  blockquote: ({ text, tokens }) => element("blockquote", { dir: direction(text) }, blocks(tokens)),
  code: codeBlock,
  displayMath: (token) => leaf("div", { class: "formula", tabindex: 0 }, typeset(token)),
  heading,
  hr: () => element("hr", {}, []),
  list,
  paragraph,
  table,
  text: paragraph,
};

const visible = (tokens) => tokens.filter(({ type }) => type in BLOCKS);
const blocks = (tokens) => visible(tokens).map((token) => BLOCKS[token.type](token));

/** Blocks of the previous text by their source. While an answer streams, all but the last are found here. */
let cache = new Map();

async function render(text) {
  hasMath = false;
  cellCount = 0;
  const tokens = marked.lexer(text);
  // Without these libraries, formulas and code are still readable as plain text.
  await Promise.allSettled([hasMath && import("./katex.js"), /```|~~~/.test(text) && import("./prism.js")]);
  const [previous, links] = [cache, JSON.stringify(tokens.links)];
  cache = new Map();
  outline = [];
  const all = visible(tokens).map((token) => {
    const key = links + token.raw;
    const json = (token.type !== "heading" && previous.get(key)) || JSON.stringify(BLOCKS[token.type](token));
    cache.set(key, json);
    return json;
  });
  return all.length > 0 ? chunksOf(all, SECTION_BLOCKS).map((chunk) => `{"tag":"div","attributes":{},"children":[${chunk}]}`) : [];
}

self.Prism = { manual: true, disableWorkerMessageHandler: true };
// Thousands of nested blocks overflow the stack, and huge tables are refused; null makes the page show the plain text.
self.onmessage = async ({ data }) => self.postMessage(await render(data).catch(() => null));
