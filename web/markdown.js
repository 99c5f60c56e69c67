// Shows untrusted Markdown. A worker parses it; this module sanitizes the parts that changed and inserts them.
import { html, useLayoutEffect, useRef } from "./preact.js";
import { copyText } from "./words.js";

const WORKER_URL = new URL("markdown-worker.js", import.meta.url).href;
/** Time after which the worker is replaced and the text is shown unformatted. */
const PARSE_TIMEOUT_MS = 20_000;
/** Time for which DOM updates may run before the browser gets to draw. */
const SLICE_MS = 6;

const workerUrl = window.trustedTypes?.createPolicy("markdown-worker", { createScriptURL: () => WORKER_URL }).createScriptURL("") ?? WORKER_URL;
let worker = null;

/** Resolves to the sections of `text` (see markdown-worker.js), or to null if the worker fails. */
function parse(text) {
  worker ??= new Worker(workerUrl, { type: "module" });
  return new Promise((resolve) => {
    const fail = () => {
      clearTimeout(timer);
      worker?.terminate();
      worker = null;
      resolve(null);
    };
    const timer = setTimeout(fail, PARSE_TIMEOUT_MS);
    worker.onerror = fail;
    worker.onmessage = ({ data }) => {
      clearTimeout(timer);
      resolve(data);
    };
    worker.postMessage(text);
  });
}

let sanitizer = null;

/** Loads DOMPurify, set to allow only inline text, links and MathML. */
async function loadSanitizer() {
  await import("./purify.js");
  const purify = window.DOMPurify;
  purify.setConfig({
    USE_PROFILES: { mathMl: true },
    ADD_TAGS: ["a", "br", "code", "del", "em", "kbd", "span", "strong", "sub", "sup"],
    ADD_ATTR: ["class", "href", "title"],
    FORBID_TAGS: ["mglyph"],
    FORBID_ATTR: ["id", "style"],
    ALLOW_DATA_ATTR: false,
    RETURN_DOM_FRAGMENT: true,
  });
  purify.addHook("afterSanitizeAttributes", (node) => {
    // A relative link would point at the node's own API.
    if (node.tagName !== "A" || !/^(https?:\/\/|mailto:)/i.test(node.getAttribute("href"))) return node.removeAttribute("href");
    node.setAttribute("target", "_blank");
    node.setAttribute("rel", "noopener noreferrer");
  });
  return purify;
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** The parsed node that each DOM element renders, and for top-level elements its JSON. */
const shownNodes = new WeakMap();
const shownJson = new WeakMap();
let sliceEnd = 0;

/**
 * Makes the children of `parent` show `nodes`, which are objects or their JSON. Unchanged elements are kept, and with
 * them the user's selection and scroll positions.
 */
async function patch(parent, nodes) {
  let element = parent.firstChild;
  for (const nodeOrJson of nodes) {
    if (!element || shownJson.get(element) !== nodeOrJson) {
      if (performance.now() > sliceEnd) {
        await sleep(0);
        sliceEnd = performance.now() + SLICE_MS;
      }
      const node = typeof nodeOrJson === "string" ? JSON.parse(nodeOrJson) : nodeOrJson;
      let old = shownNodes.get(element);
      if (old?.tag !== node.tag || !old.children !== !node.children) {
        const created = document.createElement(node.tag);
        element ? element.replaceWith(created) : parent.append(created);
        [element, old] = [created, { attributes: {} }];
      }
      for (const name in { ...old.attributes, ...node.attributes }) {
        const value = node.attributes[name];
        if (value !== old.attributes[name]) value == null ? element.removeAttribute(name) : element.setAttribute(name, value);
      }
      if (node.children) await patch(element, node.children);
      else if (node.html !== old.html) element.replaceChildren(/[<&]/.test(node.html) ? sanitizer.sanitize(node.html) : node.html);
      shownNodes.set(element, node);
      if (node !== nodeOrJson) shownJson.set(element, nodeOrJson);
    }
    element = element.nextSibling;
  }
  while (element?.nextSibling) element.nextSibling.remove();
  element?.remove();
}

/** Latest text of each element that is out of date. Texts that arrive while the worker is busy replace each other. */
const pending = new Map();
let isRendering = false;

async function renderPending() {
  if (isRendering) return;
  isRendering = true;
  sanitizer ??= await loadSanitizer().catch(() => null);
  while (pending.size > 0) {
    let parseMs = 0;
    // The newest message first, because it is the one in view.
    for (const root of [...pending.keys()].reverse()) {
      const text = pending.get(root);
      pending.delete(root);
      if (!root.isConnected) continue;
      const startMs = performance.now();
      // A text that the worker failed on would fail again with each token that is added.
      const hasFailedBefore = root.classList.contains("plain") && text.startsWith(root.textContent);
      const sections = sanitizer && !hasFailedBefore && await parse(text);
      parseMs = performance.now() - startMs;
      root.classList.toggle("plain", !sections && text !== "");
      if (sections) await patch(root, sections);
      else root.textContent = text;
      root.setAttribute("aria-busy", pending.has(root));
    }
    // Throttles parsing, to leave CPU time for inference while a long answer streams.
    await sleep(Math.min(2 * parseMs, 250));
  }
  isRendering = false;
}

function copyCode({ target }) {
  if (target.matches(".code button")) copyText(target.closest(".code").querySelector("pre").textContent.replace(/\n$/, ""), target);
}

export function Markdown({ text }) {
  const root = useRef();
  useLayoutEffect(() => {
    // Formatting lags behind the stream, so the text can be incomplete after the answer has ended.
    root.current.setAttribute("aria-busy", true);
    pending.set(root.current, text);
    renderPending();
  }, [text]);
  return html`<div class="markdown" ref=${root} onClick=${copyCode}></div>`;
}
