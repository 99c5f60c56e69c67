// Conversations: their messages, and loading, saving and exporting them.
//
// A `chat` is a shared store of `{ id, revision, title, settings, messages, leaf }`, plus `isLoading`, `loadCount`, `loadError`,
// `savesPending`, `saveError`, `notice`, and while an answer is running its `AbortController` as `running`.
// Its property `base` is the state that the node last had.
//
// Messages form a tree, so that an edit loses nothing: each has the index of its `parent`, and `leaf` is the index of the
// last one shown. A message is `{ role, text, parent }`. A user's may have `images` and `files`. An answer may have `reasoning`,
// `calls`, `proof`, `error`, `isRejected`, `isRunning`, `wait`, `isStopped`, and the id of its `stream`, which `isOpen` while more may come. It has the `system`
// prompt, `tools`, `options` and `searched` files of its request.
// Messages are replaced, never mutated, so that the others do not re-render.
import { NodeError, account, sendInteractive, hasSignedOut, createStore } from "./node.js";
import { download } from "./words.js";

export const TITLE_CHARS_MAX = 200;
const MODEL_STORAGE_KEY = "bizra-model";
/** Merges in a row after which a save fails. */
const CONFLICTS_MAX = 3;

/** Counts this page's changes to the list of conversations. */
export const listVersion = createStore(0);

/** Conversations whose last save failed. */
export const unsavedChats = createStore([]);

/** Conversations in memory: the open one, and those with work in progress, a draft or unsaved messages. */
const chats = new Set();
let lastOpened = null;

const pathOf = (id) => `/api/v1/conversations/${encodeURIComponent(id)}`;
const isUnsaved = () => account.get()?.savesChats === false;
// `crypto.randomUUID` is missing on pages that are served over plain HTTP.
export const randomId = () => [...crypto.getRandomValues(new Uint8Array(12))].map((it) => it.toString(16).padStart(2, "0")).join("");

export function update(chat, changes) {
  chat.set({ ...chat.get(), ...changes });
  if ("saveError" in changes) unsavedChats.set([...chats].filter((it) => it.get().saveError));
}

function create(state) {
  const settings = { model: localStorage.getItem(MODEL_STORAGE_KEY) ?? "auto" };
  const chat = createStore({ revision: 0, title: "", settings, messages: [], leaf: null, ...state });
  chats.add(chat);
  return Object.assign(chat, { base: { settings: {}, messages: [] }, saved: Promise.resolve(), draft: "", attached: createStore({ images: [], files: [] }) });
}

const isBusy = (chat) => chat.get().running || chat.get().savesPending > 0;

/** Whether `chat` is fully saved and no answer is running. */
export const isSettled = (chat) => !isBusy(chat) && !chat.get().saveError;

/** Whether saving `chat` failed, although the node stores the user's conversations. */
export const hasFailedToSave = (chat) => Boolean(chat.get().saveError) && chat.get().saveError.code !== "CONVERSATIONS_DISABLED";

/** Whether leaving the page would lose messages that the user expects to be saved. */
export const hasUnsavedWork = () => [...chats].some((chat) => {
  const { running, messages, leaf, savesPending, saveError } = chat.get();
  // The node finishes a saved answer by itself, but only this page runs tools.
  const goesOn = messages[leaf]?.isOpen && !messages[leaf].tools && !saveError;
  return (running && !goesOn) || savesPending > 0 || hasFailedToSave(chat);
});

addEventListener("beforeunload", (event) => !hasSignedOut && hasUnsavedWork() && event.preventDefault());

/** Inverts `contentOf`. */
function stateOf(content) {
  const { settings, leaf } = content.metadata ?? {};
  // Another client of the API may have saved a plain list, or a cycle.
  const isTree = leaf != null && content.messages.every(({ parent }, index) => parent == null || parent < index);
  const messages = content.messages.map(({ metadata, parent, ...message }, index) => (
    { ...metadata, ...message, parent: isTree ? parent : index > 0 ? index - 1 : null }
  ));
  const last = messages.length > 0 ? messages.length - 1 : null;
  return { title: content.title, messages, leaf: messages[leaf] ? leaf : last, ...settings && { settings } };
}

async function load(chat) {
  const before = chat.get();
  try {
    const { revision, content } = await (await sendInteractive("GET", pathOf(before.id))).json();
    // Keep edits made during the request. The next save detects any conflict.
    if (chat.get() !== before || revision === before.revision) return;
    chat.base = { settings: before.settings, ...stateOf(content) };
    chat.set({ id: before.id, revision, ...chat.base, loadCount: (before.loadCount ?? 0) + 1 });
  } catch (error) {
    const isGone = error.status === 404 && chat.get() === before;
    if (before.isLoading || isGone) update(chat, { isLoading: false, loadError: error, title: "", messages: [], leaf: null });
  }
}

/** Returns the conversation `id`, which starts loading unless it is in memory. */
function find(id) {
  const cached = [...chats].find((it) => it.get().id === id && !it.get().loadError);
  if (cached) return cached;
  // A guest's conversation ends with a reload, but its id stays in the address.
  if (isUnsaved()) return create({ id: randomId() });
  const chat = create({ id, isLoading: true });
  chat.saved = load(chat);
  return chat;
}

/** Opens the conversation `id`: an empty one for "new", and the previous one for no id. */
export function openChat(id) {
  lastOpened = id && id !== "new" ? find(id) : (!id && lastOpened) || create({ id: randomId() });
  const hasDraft = (chat) => chat.draft || chat.attached.get().images.length + chat.attached.get().files.length > 0;
  for (const chat of chats) if (chat !== lastOpened && isSettled(chat) && !(hasDraft(chat) && chat.get().revision > 0)) chats.delete(chat);
  return lastOpened;
}

/** Reloads `chat` if the list `summaries` shows that it may have been changed or deleted elsewhere. */
export function refresh(chat, summaries) {
  const { id, revision, loadError } = chat.get();
  if (revision > 0 && !loadError && isSettled(chat) && !summaries.some((it) => it.id === id && it.revision <= revision)) load(chat);
}

function contentOf({ title, settings, messages, leaf }) {
  const stored = ({ role, text, parent, envelope_id, isRunning, wait, ...metadata }) => (
    { role, text: text.toWellFormed(), parent, envelope_id, metadata: isRunning ? { ...metadata, isStopped: true } : metadata }
  );
  return { title, messages: messages.map(stored), metadata: { settings, leaf } };
}

const isErased = (message) => Boolean(message.envelope_id) && !message.text && !message.proof;

/** Of two states of one message, returns the later one. Several pages may follow an answer, and each saves how far it got. */
function laterOf(ours, theirs) {
  const leads = [isErased, (it) => Boolean(it.envelope_id), (it) => !it.isOpen, (it) => it.text.length].map((of) => of(ours) - of(theirs));
  return leads.find((it) => it !== 0) > 0 ? ours : theirs;
}

/** Three-way merge of two versions of a conversation that both come from `base`. Returns null if each added other messages. */
function merge(base, ours, theirs) {
  const isSame = (a, b, at) => a.role === b?.role && (a.parent ?? null) === (b.parent ?? null) && (at < base.messages.length || (
    // It may be from a save of ours whose response was lost.
    a.role === "user" ? a.text === b.text && String(a.images) === String(b.images) && a.files?.[0].id === b.files?.[0].id
      : b.stream ? a.stream === b.stream : !b.text && (!b.envelope_id || a.envelope_id === b.envelope_id)));
  const shared = ours.messages.slice(0, Math.max(base.messages.length, theirs.messages.length));
  if (!shared.every((it, at) => isSame(it, theirs.messages[at], at))) return null;
  const messages = theirs.messages.map((it, at) => {
    const own = ours.messages[at];
    if (own?.isRunning) return own;
    return own === base.messages[at] ? it : laterOf(own, it);
  });
  const ownSettings = Object.entries(ours.settings).filter(([name, value]) => value !== base.settings[name]);
  return {
    title: ours.title === base.title ? theirs.title : ours.title,
    settings: { ...theirs.settings ?? ours.settings, ...Object.fromEntries(ownSettings) },
    messages: [...messages, ...ours.messages.slice(messages.length)],
    leaf: ours.leaf === base.leaf && !ours.running ? theirs.leaf : ours.leaf,
  };
}

/**
 * Merges into `chat` what was changed elsewhere, or else makes it a copy. Resolves to whether anything is left to save.
 * Throws if it was deleted: only the user may undo that.
 */
async function reconcile(chat) {
  const response = await sendInteractive("GET", pathOf(chat.get().id)).catch((error) => {
    throw error.status === 404 ? new NodeError(404, { error: "This conversation was deleted elsewhere.", code: "CONVERSATION_DELETED" }) : error;
  });
  const { content, revision } = await response.json();
  const [ours, theirs] = [chat.get(), stateOf(content)];
  const merged = merge(chat.base, ours, theirs);
  if (merged) {
    chat.base = { settings: ours.settings, ...theirs };
    update(chat, { ...merged, revision, saveError: null, loadCount: (ours.loadCount ?? 0) + 1 });
    return JSON.stringify(contentOf(merged)) !== JSON.stringify(contentOf(chat.base));
  }
  const erased = new Set(theirs.messages.filter(isErased).map((it) => it.envelope_id));
  const messages = ours.messages.map((it) => (erased.has(it.envelope_id) ? { role: it.role, text: "", parent: it.parent, envelope_id: it.envelope_id } : it));
  update(chat, { id: randomId(), revision: 0, messages, notice: "This conversation was changed elsewhere, so your version was saved as a copy." });
  return true;
}

async function write(chat, conflicts = 0) {
  const state = chat.get();
  if (state.isDeleted || state.messages.length === 0) return;
  if (isUnsaved()) return update(chat, { saveError: new NodeError(401, { error: "Sign in to save conversations.", code: "CONVERSATIONS_DISABLED" }) });
  try {
    const { revision } = await (await sendInteractive("POST", pathOf(state.id), { revision: state.revision, content: contentOf(state) })).json();
    chat.base = state;
    update(chat, { revision, saveError: null });
    listVersion.set(listVersion.get() + 1);
  } catch (error) {
    const fail = (saveError) => update(chat, { saveError });
    if (error.code !== "CONVERSATION_CONFLICT" || conflicts === CONFLICTS_MAX) return fail(error);
    await reconcile(chat).then((isChanged) => isChanged && write(chat, conflicts + 1), fail);
  }
}

/** Saves `chat` after its earlier saves. A failure is reported in its `saveError`. */
export function save(chat) {
  const count = (change) => update(chat, { savesPending: (chat.get().savesPending ?? 0) + change });
  count(1);
  chat.saved = chat.saved.then(() => write(chat)).finally(() => count(-1));
  return chat.saved;
}

/** Saves what could not be saved before the user signed in. */
export const saveUnsaved = () => unsavedChats.get().forEach(save);

/** Saves `chat`, which was deleted elsewhere, as a new conversation. */
export function saveAsNew(chat) {
  chat.saved = chat.saved.then(() => update(chat, { id: randomId(), revision: 0 }));
  return save(chat);
}

/** Whether a conversation with these settings answers from memory. Defaults to the API key's setting. */
export const usesMemory = (settings) => settings.usesMemory ?? account.get()?.usesMemory ?? false;

export function changeSettings(chat, changes) {
  if (changes.model) localStorage.setItem(MODEL_STORAGE_KEY, changes.model);
  update(chat, { settings: { ...chat.get().settings, ...changes } });
  save(chat);
}

/** Returns the indices of the messages from the first one to `leaf`. */
export function branch(messages, leaf) {
  const indices = [];
  for (let index = leaf; index != null; index = messages[index].parent) indices.push(index);
  return indices.reverse();
}

/** Adds `message` as the new leaf, and returns its index. */
export function append(chat, message) {
  const { messages, title } = chat.get();
  const firstWords = [...message.text.trim().replace(/\s+/g, " ").slice(0, 200)].slice(0, 60).join("");
  update(chat, { messages: [...messages, message], leaf: messages.length, title: title || firstWords || message.files?.[0].name.slice(0, 60).toWellFormed() || "Image", notice: null });
  return messages.length;
}

export function changeMessage(chat, index, changes) {
  const { messages } = chat.get();
  update(chat, { messages: messages.with(index, { ...messages[index], ...changes }) });
}

/** Shows the message `at`, followed by the newest messages that continue it. */
export function showVersion(chat, at) {
  const descendants = new Set([at]);
  chat.get().messages.forEach(({ parent }, index) => descendants.has(parent) && descendants.add(index));
  update(chat, { leaf: [...descendants].at(-1) });
  save(chat);
}

/** Resolves to the conversation `id` once it is loaded. */
async function loaded(id) {
  const chat = find(id);
  await chat.saved;
  if (chat.get().loadError) throw chat.get().loadError;
  return chat;
}

export async function rename(id, title) {
  const chat = await loaded(id);
  update(chat, { title });
  await save(chat);
  if (hasFailedToSave(chat)) throw chat.get().saveError;
}

export async function remove(id) {
  const chat = [...chats].find((it) => it.get().id === id);
  await chat?.saved;
  if (!isUnsaved()) await sendInteractive("DELETE", pathOf(id)).catch((error) => error.status === 404 || Promise.reject(error));
  listVersion.set(listVersion.get() + 1);
  if (!chat) return;
  update(chat, { isDeleted: true, saveError: null });
  chat.get().running?.abort();
  chats.delete(chat);
  if (chat === lastOpened) location.replace("#talk/new");
}

/** Returns the numbers of the sources that `text` cites, as in [1] or [2, 3]. */
export const citedNumbers = (text) => new Set(text.match(/\[\d+(, *\d+)*\]/g)?.join().match(/\d+/g).map(Number));

/** Says where a source is from: `manual.pdf, page 3, from ann`. */
export const originOf = ({ document, page, shared_by: owner }) => [document ?? "Saved note", page && `page ${page}`, owner && `from ${owner}`].filter(Boolean).join(", ");

/** Downloads the shown messages as Markdown ("md"), or everything as the API's JSON ("json"). */
export async function exportChat(id, format) {
  const state = (await loaded(id)).get();
  const name = `${state.title.replace(/[^\p{L}\p{M}\p{N}]+/gu, "-").replace(/^-|-$/g, "") || "conversation"}.${format}`;
  if (format === "json") return download(name, "application/json", JSON.stringify(contentOf(state), null, 2));
  const section = ({ role, text, files = [], calls = [], proof }) => [
    `## ${role === "user" ? "User" : "Assistant"}`,
    ...files.map((it) => `Attached: ${it.name}`),
    text,
    ...calls.map((call) => `Tool call \`${call.name}\`:\n\n${`${call.arguments}\n${call.result ?? ""}`.replace(/^/gm, "    ")}`),
    ...(proof?.memory?.sources ?? []).filter(({ number }) => citedNumbers(text).has(number))
      .map((source) => `[${source.number}] ${originOf(source)}:\n\n${source.text.replace(/^/gm, "> ")}`),
  ];
  const system = state.settings.system ? ["## System", state.settings.system] : [];
  const sections = branch(state.messages, state.leaf).flatMap((index) => section(state.messages[index]));
  download(name, "text/markdown", `${[`# ${state.title}`, ...system, ...sections].filter(Boolean).join("\n\n")}\n`);
}
