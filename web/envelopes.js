// Proofs view: search in the envelopes that this node has signed. An API key sees only its own.
import { html, useEffect, useRef, useState } from "./preact.js";
import { ConfirmButton, useAction } from "./controls.js";
import { account, sendInteractive, subscribe, usePolling } from "./node.js";
import { showProof } from "./proof.js";
import { accountName } from "./usage.js";
import { ErrorMessage } from "./words.js";

const PAGE_SIZE = 25;

/** Delay before each search request. It debounces typing, and stays below the node's rate limit. */
const SEARCH_DELAY_MS = 200;

/** Maximum requests per search, until the user loads more. Each scans about 5,000 answers. */
const REQUESTS_MAX = 20;

/**
 * Searches at `path`, and again when `path` changes. Returns `{ matches, next, isBusy, error }` with the functions
 * `more` (the next page), `restart`, and `markErased(index)`.
 */
function useSearch(path) {
  const [results, setResults] = useState({ matches: [], next: null, isBusy: true });
  const running = useRef();
  const load = async (matches, next) => {
    running.current?.abort();
    const { signal } = (running.current = new AbortController());
    const targetCount = matches.length + PAGE_SIZE;
    setResults((last) => ({ ...last, isBusy: true, error: null }));
    try {
      // The node limits the work per request, so a page can be short or empty although there are more matches.
      for (let requests = 1, isBusy = true; isBusy; requests++) {
        if (requests > 1 || path.includes("&q=")) await new Promise((resolve) => setTimeout(resolve, SEARCH_DELAY_MS));
        const response = await sendInteractive("GET", next === null ? path : `${path}&before=${next}`, undefined, signal);
        const page = await response.json();
        [matches, next] = [[...matches, ...page.matches], page.next];
        isBusy = next !== null && matches.length < targetCount && requests < REQUESTS_MAX;
        setResults({ matches, next, isBusy });
      }
    } catch (error) {
      if (!signal.aborted) setResults({ matches, next, error });
    }
  };
  const restart = () => load([], null);
  useEffect(() => {
    restart();
    return () => running.current.abort();
  }, [path]);
  const markErased = (index) => setResults((last) => ({ ...last, matches: last.matches.map((it) => (it.index === index ? { ...it, envelope: null } : it)) }));
  return { ...results, restart, markErased, more: () => load(results.matches, results.next) };
}

/** Marks the search words in `text`. */
function highlighted(text, query) {
  const words = query.split(/\s+/).filter(Boolean).map((word) => word.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"));
  return words.length ? text.split(new RegExp(`(${words.join("|")})`, "iu")).map((part, index) => (index % 2 ? html`<mark>${part}</mark>` : part)) : text;
}

function Entry({ match: { index, stored_ms: storedMs, account: requester, envelope }, query, onErased }) {
  const { isOwner } = account.get();
  const [open, { error }] = useAction(async () => {
    const found = await (await sendInteractive("GET", `/api/v1/pci/envelope/${envelope.id}`)).json();
    if (found.envelope) showProof(found.envelope);
    else onErased();
  });
  const erase = () => sendInteractive("POST", "/api/v1/pci/envelopes/erase", { ids: [envelope.id] }).then(onErased);
  const subject = `proof ${index}`;
  return html`<li class="row envelope">
    <div>
      ${envelope?.preview
        ? html`<p class="preview" dir="auto">${highlighted(envelope.preview, query)}</p>`
        : html`<p class="absent">${!envelope ? "Erased or not stored. Only its hashes remain." : envelope.kind === "refusal" ? "The node refused this answer." : "No text."}</p>`}
      <p class="quiet details">
        <time>${new Date(envelope?.at ?? storedMs).toLocaleString([], { dateStyle: "medium", timeStyle: "short" })}</time>
        ${isOwner && requester && html`<span class="badge">${accountName(requester)}</span>`}
        ${envelope?.model && html`<span>${highlighted(envelope.model, query)}</span>`}
        ${envelope && envelope.kind !== "chat" && html`<span class="badge">${envelope.kind}</span>`}
        ${envelope && html`<code title=${envelope.id}>${envelope.id.slice(0, 12)}</code>`}
      </p>
    </div>
    ${envelope && html`<div class="actions">
      <button aria-label="Verify ${subject}" onClick=${open}>Verify</button>
      ${isOwner && html`<${ConfirmButton} verb="Erase" subject=${subject} action=${erase}>
        Its text is erased from the envelope log for good. Its hashes remain, so saved copies stay valid. Erasing rewrites the store, which can take minutes.
      <//>`}
      <${ErrorMessage} error=${error} />
    </div>`}
  </li>`;
}

function Search() {
  const { isOwner } = account.get();
  const [query, setQuery] = useState("");
  const [requester, setRequester] = useState("");
  const keys = usePolling(isOwner ? "/api/v1/keys" : null, 60).data?.keys.filter((it) => !it.limits.member) ?? [];
  const parameters = new URLSearchParams(Object.entries({ limit: PAGE_SIZE, q: query, account: requester }).filter(([, value]) => value));
  const path = `/api/v1/${isOwner ? "pci/envelopes/search" : "key/envelopes"}?${parameters}`;
  const { matches, next, isBusy, error, more, restart, markErased } = useSearch(path);
  // The list does not reload by itself: rows would move under the pointer, and each search is audited.
  const [hasNewer, setHasNewer] = useState(false);
  useEffect(() => subscribe(({ topic, data }) => topic === "envelopes" && data.what === "created" && setHasNewer(true)), []);
  useEffect(() => setHasNewer(false), [path]);
  const refresh = (event) => {
    event.preventDefault();
    setHasNewer(false);
    restart();
  };
  const status = () => {
    if (isBusy) return "Searching\u2026";
    if (error) return "";
    if (matches.length === 0 && next === null) return query || requester ? "No proof matches." : "No proofs yet.";
    return `${matches.length} shown${next === null ? "." : "; older proofs have not been searched yet."}`;
  };
  return html`
    <form class="toolbar" role="search" onSubmit=${refresh}>
      <input type="search" aria-label="Search proofs" placeholder="Search by text, model${isOwner ? ", key" : ""} or id" maxlength="200" onInput=${(event) => setQuery(event.target.value.trim())} />
      ${isOwner && html`<select aria-label="Account" value=${requester} onChange=${(event) => setRequester(event.target.value)}>
        <option value="">All accounts</option>
        ${["owner", "anonymous", ...keys.map((it) => `key:${it.name}`).sort()].map((it) => html`<option key=${it} value=${it}>${accountName(it)}</option>`)}
      </select>`}
      <button class=${hasNewer ? "main" : ""}>${hasNewer ? "Show new proofs" : "Refresh"}</button>
    </form>
    <${ErrorMessage} error=${error} />
    <ul aria-busy=${Boolean(isBusy)}>${matches.map((it) => html`<${Entry} key=${it.index} match=${it} query=${query} onErased=${() => markErased(it.index)} />`)}</ul>
    <div class="actions">
      ${next !== null && html`<button aria-busy=${Boolean(isBusy)} onClick=${() => isBusy || more()}>Show older proofs</button>`}
      <p class="quiet" role="status">${status()}</p>
    </div>`;
}

export function Envelopes() {
  const { isOwner } = account.get();
  return html`<section>
    <h1>Proofs</h1>
    <p>The node signs each ${isOwner ? "answer" : "of your answers"}, which proves what the model said. A proof holds the answer, and only a hash of the question.</p>
    <${Search} />
  </section>`;
}
