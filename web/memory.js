// Memory view: the user's documents, a test search, and preferences.
import { html, useEffect, useLayoutEffect, useState } from "./preact.js";
import { NodeError, sendInteractive, readSseEvents, createStore, usePolling } from "./node.js";
import { ErrorMessage } from "./words.js";

const DOCUMENTS = "/api/v1/memory/documents";
const PREFERENCE_TITLES = { language: "Language", style: "Style", verbosity: "Length", code_style: "Code" };

const plural = (number, noun) => `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;
const post = async (path, body) => (await sendInteractive("POST", path, body)).json();

/** Files that are waiting, being added or have failed: `{ file, cancel, progress, error }`. They outlive the view. */
const uploads = createStore([]);
/** Number of changes to the documents, so that the list is fetched again after each. */
const revision = createStore(0);
let queue = Promise.resolve();

const dismiss = (file) => uploads.set(uploads.get().filter((it) => it.file !== file));
const update = (file, change) => uploads.set(uploads.get().map((it) => (it.file === file ? { ...it, ...change } : it)));

const toBase64 = (file) => new Promise((resolve, reject) => {
  const reader = new FileReader();
  reader.onload = () => resolve(reader.result.split("base64,")[1] ?? "");
  reader.onerror = () => reject(new Error("This cannot be read. Add files, not folders."));
  reader.readAsDataURL(file);
});

async function upload(file, signal) {
  const { documents } = await (await sendInteractive("GET", DOCUMENTS, undefined, signal)).json();
  if (documents.some((it) => it.name === file.name) && !confirm(`Replace the document ${file.name}?`)) return;
  const response = await sendInteractive("POST", DOCUMENTS, { name: file.name, data: await toBase64(file), stream: true }, signal);
  for await (const event of readSseEvents(response)) {
    if (event.error) throw new NodeError(response.status, event);
    if (event.name) return;
    update(file, { progress: event });
  }
  throw new Error("The connection ended before the document was stored.");
}

/** Adds files one after another, so that each finishes as early as it can. */
function addFiles(files) {
  for (const file of files) {
    const cancel = new AbortController();
    const others = uploads.get().filter((it) => !(it.error && it.file.name === file.name));
    const error = others.some((it) => it.file.name === file.name) && new Error("A file of this name is being added already. Rename this one.");
    uploads.set([...others, { file, cancel, error }]);
    if (error) continue;
    queue = queue.then(() => upload(file, cancel.signal)).then(
      () => (dismiss(file), revision.set(revision.get() + 1)),
      (error) => update(file, { error }),
    );
  }
}

const Upload = ({ file, cancel, progress, error }) => html`<li class="row">
  <div><strong dir="auto">${file.name}</strong><${ErrorMessage} error=${error} /></div>
  <div class="actions">
    ${!error && (progress?.chunks
      ? html`<label>${progress.embedded} of ${plural(progress.chunks, "chunk")} <progress max=${progress.chunks} value=${progress.embedded}></progress></label>`
      : html`<span class="quiet">${progress ? "Reading" : "Waiting"}</span>`)}
    <button onClick=${() => (cancel.abort(), dismiss(file))}>${error ? "Dismiss" : "Cancel"}</button>
  </div>
</li>`;

function StoredDocument({ name, chunks, embedder, added_at: addedAt }) {
  const [error, setError] = useState(null);
  const remove = () => confirm(`Delete ${name}? Conversations keep the passages that their answers used.`) &&
    sendInteractive("DELETE", `${DOCUMENTS}/${encodeURIComponent(name)}`).then(() => revision.set(revision.get() + 1), setError);
  return html`<li class="row">
    <div>
      <strong dir="auto">${name}</strong>
      <p class="quiet">${[plural(chunks, "chunk"), embedder.name.replace(/@\w*$/, ""), new Date(addedAt).toLocaleDateString()].join(" \u00b7 ")}</p>
      <${ErrorMessage} error=${error} />
    </div>
    <button class="danger" aria-label="Delete ${name}" onClick=${remove}>Delete</button>
  </li>`;
}

/** Accepts files that are dropped anywhere on the page: a near miss would make the browser open the file instead. */
function useFileDrop() {
  const [isDragging, setIsDragging] = useState(false);
  useLayoutEffect(() => {
    const controller = new AbortController();
    for (const type of ["dragover", "dragleave", "drop"]) {
      addEventListener(type, (event) => {
        if (!event.dataTransfer.types.includes("Files")) return;
        event.preventDefault();
        setIsDragging(type === "dragover");
        if (type === "drop") addFiles(event.dataTransfer.files);
      }, { signal: controller.signal });
    }
    return () => controller.abort();
  }, []);
  return isDragging;
}

function Documents() {
  const { data, error } = usePolling(`${DOCUMENTS}?revision=${revision.use()}`, 10, "models");
  const isDragging = useFileDrop();
  const choose = ({ target }) => {
    addFiles([...target.files]);
    target.value = "";
  };
  const chunks = data?.documents.reduce((sum, it) => sum + it.chunks, 0);
  return html`
    <h2>Documents</h2>
    <${ErrorMessage} error=${error} />
    ${data?.embedding_model === null && html`
      <p>Documents need an embedding model. The node's owner can install one with:</p>
      <code class="line">bizra models pull all-minilm</code>`}
    <label class="drop ${isDragging ? "over" : ""}">
      <span>Drop files here, or <u>choose files</u></span>
      <span class="quiet">Text, Markdown, CSV or PDF</span>
      <input class="hidden" type="file" multiple onChange=${choose} />
    </label>
    <ul class="documents">
      ${uploads.use().map((it) => html`<${Upload} key=${it.file} ...${it} />`)}
      ${data?.documents.map((it) => html`<${StoredDocument} key=${it.name} ...${it} />`)}
    </ul>
    ${chunks > 0 && html`<p class="quiet" role="status">${plural(data.documents.length, "document")}, ${chunks.toLocaleString()} of ${plural(data.chunks_max, "chunk")}</p>`}`;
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
    : `${plural(found.sources.length, "source")}, ${found.rerank_model ? `reranked by ${found.rerank_model}` : "by meaning and keywords"}`);
  return html`
    <h2>Test search</h2>
    <form class="inline" onSubmit=${submit}>
      <input name="query" type="search" dir="auto" aria-label="Question" placeholder="Ask as you would in a chat" required />
      <button disabled=${isBusy}>Search</button>
    </form>
    <${ErrorMessage} error=${error} />
    <p class="quiet" role="status">${isBusy ? "Searching" : summary}</p>
    <ol class="matches">${found?.sources.map((it) => html`<li>
      <p>[${it.number}] <strong dir="auto">${it.document ?? "Pattern"}</strong> <span class="quiet">score ${it.score.toFixed(2)}</span></p>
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
      <p class="quiet">${own.automatic ? "They apply to every chat with this API key." : "They apply to chats in which memory is on."}</p>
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
  <h1>Memory</h1>
  <p>Turn on memory in a chat, and the model answers from your documents and cites them. Other users cannot see them.</p>
  <${Documents} />
  <${Search} />
  <${Preferences} />
</section>`;
