// Files in a chat. The model reads one whole if it fits; otherwise it becomes a document of the conversation, and is searched.
//
// A file is `{ id, name, text, tokens, warnings }`, and is saved in the message that it was attached to.
import { html } from "./preact.js";
import { randomId, save } from "./conversation.js";
import { Icon } from "./icons.js";
import { addDocument, explainSize, listDocuments, toBase64 } from "./memory.js";
import { account, sendInteractive } from "./node.js";

/** Context window assumed for a model that reports none, in tokens. */
const CONTEXT_DEFAULT = 8192;
/** Part of the context window that files and earlier messages may fill. The rest is for the answer. */
const CONTEXT_SHARE_MAX = 0.75;
/** Characters per token assumed for messages. English has more, but an estimate that is too high does less harm. */
const TOKEN_CHARS = 3;

export const compact = new Intl.NumberFormat("en", { notation: "compact" });

/** Resolves to the attachment for a `File`. Throws the node's reason if it has no text. */
export async function readFile(file) {
  const name = file.name.toWellFormed().replace(/\p{Cc}/gu, " ");
  const response = await sendInteractive("POST", "/api/v1/memory/extract", { name, data: await toBase64(file) }).catch(explainSize);
  return { id: randomId(), name, ...await response.json() };
}

/** Returns what stands for `file` in a prompt. A proof covers this, so the wording must not change. */
export const promptText = ({ name, text }, isSearched) => (isSearched
  ? `[The attached file ${name} is too long to read whole. Passages of it are among the sources.]`
  : `<file name=${JSON.stringify(name)}>\n${text.trim()}\n</file>`);

/** Resolves to those files of `messages` that do not fit the context window of `model`. Earlier files get the room first. */
export async function filesThatDoNotFit(messages, model, signal) {
  const files = messages.flatMap((it) => it.files ?? []);
  if (files.length === 0) return [];
  const { models } = await (await sendInteractive("GET", "/api/v1/inference/models", undefined, signal)).json();
  const usable = models.filter((it) => it.available && it.capabilities.includes("completion"));
  const own = usable.filter((it) => !it.external);
  const candidates = model !== "auto" ? models.filter((it) => it.name === model) : own.length > 0 ? own : usable;
  const context = Math.max(0, ...candidates.map((it) => it.context_length ?? CONTEXT_DEFAULT)) || CONTEXT_DEFAULT;
  let room = CONTEXT_SHARE_MAX * context - messages.reduce((sum, it) => sum + it.text.length / TOKEN_CHARS, 0);
  return files.filter(({ tokens }) => {
    if (tokens > room) return true;
    room -= tokens;
    return false;
  });
}

/** Makes sure that `files` are documents of `chat`, and resolves to their names. `onProgress` gets a text for the user. */
export async function storeForSearch(chat, files, onProgress, signal) {
  if (files.length === 0) return [];
  await chat.saved;
  if (chat.get().saveError) await save(chat);
  const { id, revision, saveError } = chat.get();
  // The node deletes the documents of a conversation that it does not have.
  if (saveError?.code === "CONVERSATIONS_DISABLED") {
    const reason = `${files[0].name} is too long for this model to read whole (about ${compact.format(files[0].tokens)} tokens).`;
    const advice = `Long files are searched, but only in a saved chat. ${account.get()?.savesChats ? "Choose" : "Sign in, or choose"} a model with a longer context.`;
    throw Object.assign(new Error(`${reason} ${advice}`), { code: "FILE_TOO_LONG" });
  }
  if (revision === 0) throw new Error(`${files[0].name} can be searched once this chat is saved.`);
  const stored = new Set((await listDocuments(signal)).map((it) => it.name));
  const names = files.map((it) => `.chats/${id}/${it.id}/${[...it.name].slice(-120).join("")}`);
  for (const [index, { name, text }] of files.entries()) {
    const report = ({ embedded, chunks }) => onProgress(`indexing ${name}${chunks > 0 ? `: ${Math.floor(100 * embedded / chunks)} %` : ""}`);
    if (!stored.has(names[index])) await addDocument({ name: names[index], text }, report, signal);
  }
  return names;
}

/** A file's name and size. It is still being read if it has no `tokens`. */
export const FileChip = ({ file: { name, tokens }, children }) => html`<span class="file">
  <${Icon} name="file" /><bdi>${name}</bdi>
  <span class=${tokens == null ? "quiet waiting" : "quiet"}>${tokens == null ? "reading" : `${compact.format(tokens)} tokens`}</span>
  ${children}
</span>`;
