// Documents view: the user's documents, their shares, a test search, and preferences.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./preact.js";
import { originOf } from "./conversation.js";
import { NodeError, account, sendInteractive, readSseEvents, createStore, usePolling } from "./node.js";
import { Sharing } from "./sharing.js";
import { ErrorMessage, Warnings, plural } from "./words.js";

const DOCUMENTS = "/api/v1/memory/documents";
const PREFERENCE_TITLES = { language: "Language", style: "Style", verbosity: "Length", code_style: "Code" };
/** Maximum files in one drop. More are probably a mistake, such as a project with its dependencies. */
const FOLDER_FILES_MAX = 2000;

const post = async (path, body) => (await sendInteractive("POST", path, body)).json();

/** Files that are waiting, being added, or have failed or warnings: `{ name, cancel, progress, error, warnings }`. They outlive the view. */
const uploads = createStore([]);
/** Number of changes to the documents, so that the list is fetched again after each. */
const revision = createStore(0);
const changed = () => revision.set(revision.get() + 1);
let queue = Promise.resolve();

const dismiss = (cancel) => uploads.set(uploads.get().filter((it) => it.cancel !== cancel));
const update = (cancel, change) => uploads.set(uploads.get().map((it) => (it.cancel === cancel ? { ...it, ...change } : it)));

export const toBase64 = (file) => new Promise((resolve, reject) => {
  const reader = new FileReader();
  reader.onload = () => resolve(reader.result.split("base64,")[1] ?? "");
  reader.onerror = () => reject(new Error("this cannot be read as a file"));
  reader.readAsDataURL(file);
});

/** Rethrows `error`, in the user's terms if a file was too large. */
export const explainSize = (error) => Promise.reject(error.status === 413 ? new Error("the file is larger than this node accepts") : error);

export const listDocuments = async (signal) => (await (await sendInteractive("GET", DOCUMENTS, undefined, signal)).json()).documents;

/** Stores `{ name, text }` or `{ name, data }`, and resolves to the document. `onProgress` gets `{ embedded, chunks }`. */
export async function addDocument(document, onProgress, signal) {
  const response = await sendInteractive("POST", DOCUMENTS, { ...document, stream: true }, signal).catch(explainSize);
  for await (const event of readSseEvents(response)) {
    if (event.error) throw new NodeError(response.status, event);
    if (event.name) return event;
    onProgress(event);
  }
  throw new Error("The connection ended before the document was stored.");
}

async function upload(name, file, cancel) {
  const document = { name, data: await toBase64(file) };
  // The small files of a folder can outrun the node's rate limit.
  for (let attempt = 1; ; attempt++) {
    try {
      return await addDocument(document, (progress) => update(cancel, { progress }), cancel.signal);
    } catch (error) {
      if (error.status !== 429 || attempt > 5) throw error;
      await new Promise((resolve) => setTimeout(resolve, 1000 * attempt));
    }
  }
}

/** Adds `[name, File]` pairs one after another, so that each finishes as early as it can. Hidden files of a folder are left out. */
async function addFiles(all) {
  const files = all.filter(([name]) => !name.includes("/") || !/(^|\/)\./.test(name));
  if (files.length > FOLDER_FILES_MAX) throw new Error(`Add at most ${plural(FOLDER_FILES_MAX, "file")} at once.`);
  const stored = new Set((await listDocuments()).map((it) => it.name));
  const replaced = files.filter(([name]) => stored.has(name));
  const mayReplace = replaced.length === 0 || confirm(`Replace ${replaced.length > 1 ? `${replaced.length} documents, such as` : "the document"} ${replaced[0][0]}?`);
  for (const [name, file] of files.filter(([name]) => mayReplace || !stored.has(name))) {
    const cancel = new AbortController();
    const others = uploads.get().filter((it) => !((it.error || it.warnings) && it.name === name));
    const error = others.some((it) => it.name === name) && new Error("A file of this name is being added already. Rename this one.");
    uploads.set([...others, { name, cancel, error }]);
    if (error) continue;
    queue = queue.then(() => upload(name, file, cancel)).then(
      ({ warnings }) => (warnings ? update(cancel, { warnings }) : dismiss(cancel), changed()),
      (error) => update(cancel, { error }),
    );
  }
}

/** Resolves to the `[path, File]` pairs of a drop, with the contents of its folders. */
async function droppedFiles(transfer) {
  const files = [];
  const visit = async (entry) => {
    if (entry.isFile) return files.push([entry.fullPath.slice(1), await new Promise((...settle) => entry.file(...settle))]);
    const reader = entry.createReader();
    for (let batch; files.length <= FOLDER_FILES_MAX && (batch = await new Promise((...settle) => reader.readEntries(...settle))).length > 0;) {
      for (const child of batch.filter((it) => !it.name.startsWith("."))) await visit(child);
    }
  };
  // The items are gone after the first `await`.
  const items = [...transfer.items].filter((it) => it.kind === "file").map((it) => [it.webkitGetAsEntry(), it.getAsFile()]);
  for (const [entry, file] of items) entry?.isDirectory ? await visit(entry) : files.push([file.name, file]);
  return files;
}

const Upload = ({ name, cancel, progress, error, warnings }) => html`<li class="row">
  <div><strong dir="auto">${name}</strong><${ErrorMessage} error=${error} /><${Warnings} warnings=${warnings} /></div>
  <div class="actions">
    ${!error && !warnings && (progress?.chunks
      ? html`<label>${progress.embedded} of ${plural(progress.chunks, "chunk")} <progress max=${progress.chunks} value=${progress.embedded}></progress></label>`
      : html`<span class="quiet">${progress ? "Reading" : "Waiting"}</span>`)}
    <button onClick=${() => (cancel.abort(), dismiss(cancel))}>${error || warnings ? "Dismiss" : "Cancel"}</button>
  </div>
</li>`;

function StoredDocument({ name, chunks, embedder, added_at: addedAt }) {
  const [error, setError] = useState(null);
  const [, chatId, fileName = name] = name.match(/^\.chats\/([\w-]+)\/.*\/(.*)$/) ?? [];
  const remove = () => confirm(`Delete ${fileName}? ${chatId ? "Its text stays in its chat until you delete that." : "Conversations keep the passages that their answers used."}`) &&
    sendInteractive("DELETE", `${DOCUMENTS}/${encodeURIComponent(name)}`).then(changed, setError);
  return html`<li class="row">
    <div>
      <strong dir="auto">${fileName}</strong>
      <p class="quiet">
        ${[plural(chunks, "chunk"), embedder?.name.replace(/@\w*$/, "") ?? "keywords only", new Date(addedAt).toLocaleDateString()].join(" \u00b7 ")}
        ${chatId && html` \u00b7 <a href="#talk/${chatId}">only in its chat</a>`}
      </p>
      <${ErrorMessage} error=${error} />
    </div>
    <button class="danger" aria-label="Delete ${fileName}" onClick=${remove}>Delete</button>
  </li>`;
}

/**
 * Calls `onDrop` with the `DataTransfer` of files that are dropped anywhere on the page: a near miss would make the browser open
 * the file instead. Returns whether files are being dragged.
 */
export function useFileDrop(onDrop) {
  const [isDragging, setIsDragging] = useState(false);
  const latest = useRef();
  latest.current = onDrop;
  useLayoutEffect(() => {
    const controller = new AbortController();
    for (const type of ["dragover", "dragleave", "drop"]) {
      addEventListener(type, (event) => {
        if (!event.dataTransfer.types.includes("Files")) return;
        event.preventDefault();
        setIsDragging(type === "dragover");
        if (type === "drop") latest.current(event.dataTransfer);
      }, { signal: controller.signal });
    }
    return () => controller.abort();
  }, []);
  return isDragging;
}

function Documents() {
  const { data, error } = usePolling(`${DOCUMENTS}?revision=${revision.use()}`, 3, "models");
  const [addError, setAddError] = useState(null);
  const add = (files) => Promise.resolve(files).then(addFiles).then(() => setAddError(null), setAddError);
  const isDragging = useFileDrop((transfer) => add(droppedFiles(transfer)));
  const choose = ({ target }) => {
    add([...target.files].map((it) => [it.webkitRelativePath || it.name, it]));
    target.value = "";
  };
  const chunks = data?.documents.reduce((sum, it) => sum + it.chunks, 0);
  return html`
    <${ErrorMessage} error=${addError ?? error} />
    <div class="drop ${isDragging ? "over" : ""}">
      <span>
        Drop files or folders here, or choose <label>files<input class="hidden" type="file" multiple onChange=${choose} /></label> or${" "}
        <label>a folder<input class="hidden" type="file" webkitdirectory onChange=${choose} /></label>
      </span>
      <span class="quiet">PDF, Word (DOCX), HTML, CSV, Markdown or text</span>
    </div>
    ${data?.embedding_model === null && html`<p class="quiet">
      Documents are found by their words. To find them by meaning too, ${account.get().isOwner ? html`<a href="#models">pull an embedding model</a>` : "the node's owner can pull an embedding model"} such as <code>all-minilm</code>.
    </p>`}
    ${data?.reindexing && html`<div class="row reindexing">
      <p class="quiet">Indexing your documents with ${data.embedding_model}. Meanwhile they are found by their words.</p>
      <label>${data.reindexing.embedded.toLocaleString()} of ${plural(data.reindexing.chunks, "chunk")} <progress max=${data.reindexing.chunks} value=${data.reindexing.embedded}></progress></label>
    </div>`}
    <ul class="documents">
      ${uploads.use().map((it) => html`<${Upload} key=${it.cancel} ...${it} />`)}
      ${data?.documents.map((it) => html`<${StoredDocument} key=${it.name} ...${it} />`)}
    </ul>
    ${chunks > 0 && html`<p class="quiet" role="status">${plural(data.documents.length, "document")}, ${chunks.toLocaleString()} of ${plural(data.chunks_max, "chunk")}</p>`}
    ${data && html`<${Sharing} ...${data} onChange=${changed} />`}`;
}

function Search() {
  const [{ found, error, isBusy }, setState] = useState({});
  const submit = (event) => {
    event.preventDefault();
    setState({ isBusy: true });
    post("/api/v1/memory/search", { query: event.target.elements.query.value }).then((found) => setState({ found }), (error) => setState({ error }));
  };
  const summary = found && (found.sources.length === 0
    ? "Nothing matches."
    : `${plural(found.sources.length, "source")}, ${found.rerank_model ? `reranked by ${found.rerank_model}` : "best first"}`);
  return html`
    <h2>Test search</h2>
    <form class="inline" onSubmit=${submit}>
      <input name="query" type="search" dir="auto" aria-label="Question" placeholder="Ask as you would in a chat" required />
      <button disabled=${isBusy}>Search</button>
    </form>
    <${ErrorMessage} error=${error} />
    <p class="quiet" role="status">${isBusy ? "Searching" : summary}</p>
    <ol class="matches">${found?.sources.map((it) => html`<li>
      <p>[${it.number}] <strong dir="auto">${originOf(it)}</strong> <span class="quiet">score ${it.score.toFixed(2)}</span></p>
      <blockquote dir="auto">${it.text}</blockquote>
    </li>`)}</ol>`;
}

const languageNames = new Intl.DisplayNames(["en"], { type: "language" });
const choiceTitle = (type, value) => (type === "language" ? languageNames.of(value) : value[0].toUpperCase() + value.slice(1).replaceAll("_", " "));

/** Latest change of a preference. Changes are sent in sequence, because each response replaces the whole list. */
let lastChange = Promise.resolve();

function Preferences() {
  const [own, setOwn] = useState(null);
  const [error, setError] = useState(null);
  useEffect(() => {
    sendInteractive("GET", "/api/v1/preferences/own").then((response) => response.json()).then(setOwn, setError);
  }, []);
  const set = (change) => (lastChange = lastChange.then(() => post("/api/v1/preferences/set", change)).then(
    (stored) => (setOwn((last) => ({ ...last, ...stored })), setError(null), true),
    (error) => (setError(error), false),
  ));
  const addNote = async (event) => {
    event.preventDefault();
    const form = event.target;
    const key = form.elements.topic.value.trim().toLowerCase().replaceAll(/\s+/g, "_");
    if (await set({ type: "custom", key, value: form.elements.choice.value.trim() })) form.reset();
  };
  const active = (type) => own.preferences.filter((it) => it.active && it.type === type);
  return html`
    <h2>Preferences</h2>
    ${own && html`
      <p class="quiet">${own.automatic ? "They apply to every chat with this API key." : "They apply to chats in which Documents is on."}</p>
      <div class="preferences">${Object.entries(PREFERENCE_TITLES).map(([type, title]) => html`<div>
        <label for="preference-${type}">${title}</label>
        <select id="preference-${type}" value=${active(type)[0]?.value ?? ""} onChange=${({ target }) => set({ type, value: target.value || null })}>
          <option value="">No preference</option>
          ${own.choices[type].map((value) => [choiceTitle(type, value), value]).sort().map(([title, value]) => html`<option value=${value}>${title}</option>`)}
        </select>
      </div>`)}</div>
      <ul>${active("custom").map(({ type, key, value }) => html`<li class="row" key=${key}>
        <div>${key.replaceAll("_", " ")}: <strong>${value}</strong></div>
        <button aria-label="Remove ${key.replaceAll("_", " ")}" onClick=${() => set({ type, key, value: null })}>Remove</button>
      </li>`)}</ul>
      <form class="inline" onSubmit=${addNote}>
        <input name="topic" aria-label="Topic of a note" placeholder="Topic: units" required />
        <input name="choice" aria-label="Your choice, in at most three words" placeholder="Choice: metric" required />
        <button>Add</button>
      </form>`}
    <${ErrorMessage} error=${error} />`;
}

export const Memory = () => html`<section>
  <h1>Documents</h1>
  <p>Turn on <strong>Documents</strong> in a chat, and the model answers from them and cites them. Other users see only those that you share.</p>
  <${Documents} />
  <${Search} />
  <${Preferences} />
</section>`;
