// List of the user's conversations, with search, rename, export and delete.
import { html, useEffect, useState } from "./preact.js";
import { ConfirmButton, Modal } from "./controls.js";
import { TITLE_CHARS_MAX, exportChat, listVersion, refresh, remove, rename, unsavedChats } from "./conversation.js";
import { direction } from "./direction.js";
import { Icon, IconButton } from "./icons.js";
import { account, send } from "./node.js";
import { ErrorMessage } from "./words.js";

/** Debounce delay of the search field. */
const SEARCH_DELAY_MS = 200;
const DAY_MS = 86_400_000;

/** Returns `{ conversations, error }`, fetched again after each change and when the user returns to the page. */
function useConversations(search, isUnsaved) {
  const version = listVersion.use();
  const [list, setList] = useState({});
  useEffect(() => {
    if (isUnsaved) return;
    const controller = new AbortController();
    const { signal } = controller;
    const fetchList = () => send("GET", `/api/v1/conversations?search=${encodeURIComponent(search)}`, undefined, signal)
      .then((response) => response.json())
      .then(setList, (error) => signal.aborted || setList((last) => ({ ...last, error })));
    const timer = setTimeout(fetchList, search ? SEARCH_DELAY_MS : 0);
    addEventListener("focus", fetchList, { signal });
    return () => {
      clearTimeout(timer);
      controller.abort();
    };
  }, [search, version, isUnsaved]);
  return list;
}

function period({ updated_ms: updated }) {
  const days = Math.ceil((new Date().setHours(0, 0, 0, 0) - updated) / DAY_MS);
  if (days <= 7) return days <= 0 ? "Today" : days === 1 ? "Yesterday" : "Last 7 days";
  return new Date(updated).toLocaleDateString(undefined, { month: "long", year: "numeric" });
}

function ConversationDialog({ summary: { id, title }, close }) {
  const [name, setName] = useState(title);
  const [error, setError] = useState(null);
  const submit = (event) => {
    event.preventDefault();
    rename(id, name.trim()).then(close, setError);
  };
  return html`<${Modal} title="Conversation" onClose=${close}>
    <form class="rename" onSubmit=${submit}>
      <input aria-label="Title" required pattern=".*\\S.*" maxlength=${TITLE_CHARS_MAX} dir=${direction(name)} value=${name} onInput=${(event) => setName(event.target.value)} />
      <button class="main">Rename</button>
    </form>
    <${ErrorMessage} error=${error} />
    <div class="actions">
      <button onClick=${() => exportChat(id, "md").then(close, setError)}>Export Markdown</button>
      <button onClick=${() => exportChat(id, "json").then(close, setError)}>Export JSON</button>
      <${ConfirmButton} verb="Delete" subject="this conversation" action=${() => remove(id).then(close)}>
        It will be deleted in all your browsers. The signed answers stay in the node's log until its owner erases them.
      <//>
      <button onClick=${close}>Close</button>
    </div>
  <//>`;
}

/** `chat` is the open conversation. On narrow screens the list is a drawer, which shows while `isOpen`. */
export function Sidebar({ chat, openId, isOpen, close }) {
  const [search, setSearch] = useState("");
  const [selected, setSelected] = useState(null);
  const isUnsaved = account.use()?.savesChats === false;
  const { conversations, error } = useConversations(search.trim(), isUnsaved);
  useEffect(() => {
    if (conversations) refresh(chat, conversations);
  }, [conversations, chat]);
  const unsaved = unsavedChats.use().map((it) => it.get());
  const stored = conversations?.filter(({ id }) => !unsaved.some((it) => it.id === id)) ?? [];
  const groups = [...(unsaved.length > 0 ? [["Not saved", unsaved]] : []), ...Map.groupBy(stored, period)];
  const isDisabled = error?.code === "CONVERSATIONS_DISABLED";
  return html`<nav class="sidebar ${isOpen ? "open" : ""}" aria-label="Conversations"
    onClick=${(event) => event.target.closest("a") && close()} onKeyDown=${(event) => event.key === "Escape" && close()}>
    <div class="sidebar-head">
      <a class="new-chat" href="#talk/new"><${Icon} name="plus" />New chat</a>
      <${IconButton} icon="close" label="Close the list" onClick=${close} />
    </div>
    ${!isDisabled && !isUnsaved && html`<input type="search" aria-label="Search conversations" placeholder="Search" maxlength="200" dir="auto" value=${search} onInput=${(event) => setSearch(event.target.value)} />`}
    <div class="sidebar-list">
      ${isDisabled ? html`<p class="quiet">This node stores no conversations. They end when you leave the page.</p>` : html`<${ErrorMessage} error=${error} />`}
      ${conversations && groups.length === 0 && html`<p class="quiet">${search.trim() ? "No conversation has these words." : "Your conversations will appear here."}</p>`}
      ${groups.map(([name, summaries]) => html`
        <p class="period" aria-hidden="true">${name}</p>
        <ul aria-label=${name}>${summaries.map((it) => html`<li key=${it.id}>
          <a href="#talk/${it.id}" dir=${direction(it.title)} aria-current=${it.id === openId ? "true" : null}>${it.title || "Untitled"}</a>
          <${IconButton} icon="more" label="Rename, export or delete ${it.title}" title="Rename, export or delete" onClick=${() => setSelected(it)} />
        </li>`)}</ul>`)}
    </div>
  </nav>
  ${selected && html`<${ConversationDialog} summary=${selected} close=${() => setSelected(null)} />`}`;
}
