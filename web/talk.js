// Chat view: the list of conversations, the open conversation, and the form for the next message.
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";
import { Composer } from "./composer.js";
import { ActionButton } from "./controls.js";
import { branch, changeSettings, exportChat, hasFailedToSave, isSettled, openChat, remove, save, saveAsNew } from "./conversation.js";
import { resumeAnswer, sendMessage } from "./generation.js";
import { IconButton } from "./icons.js";
import { Message } from "./message.js";
import { account, usePolling } from "./node.js";
import { Sidebar } from "./sidebar.js";
import { ErrorMessage } from "./words.js";

const EXAMPLE_PROMPTS = ["What is gravity?", "Write a haiku about the sea.", "Explain what a hash is, in two sentences."];

/** Number of messages rendered initially, and added by each "Show earlier messages". */
const PAGE_SIZE = 100;
/** Distance from the end, in pixels, within which the view follows new text. */
const FOLLOW_DISTANCE = 40;

function Welcome({ chat, models }) {
  const isDemo = models?.every((it) => it.note?.includes("demo"));
  return html`<div class="empty">
    <h1>Talk with this node</h1>
    <p>Each answer comes with a signed proof that anybody can check.</p>
    ${isDemo && html`<p class="quiet">${models.length > 0 ? "There is only a demo model here, which knows nothing." : "No model is available."}${" "}
      ${account.get().role === "account" ? "Ask the node's owner for a real one." : html`<a href="#models">Pull a real one</a>.`}</p>`}
    <p class="ideas">${EXAMPLE_PROMPTS.map((text) => html`<button onClick=${() => sendMessage(chat, { text })}>${text}</button>`)}</p>
  </div>`;
}

/** The messages `shown` of `chat`, scrolled to the end until the user scrolls up. */
function Transcript({ chat, shown }) {
  const { messages, running, title } = chat.get();
  const [count, setCount] = useState(PAGE_SIZE);
  const [isAtEnd, setAtEnd] = useState(true);
  const [scroller, follows, lastTop] = [useRef(), useRef(true), useRef(0)];
  const scrollToEnd = () => {
    follows.current = true;
    scroller.current.scrollTop = scroller.current.scrollHeight;
    lastTop.current = scroller.current.scrollTop;
  };
  // Not `scroller.current`: the last scroll event can arrive after the transcript is gone.
  const onScroll = ({ currentTarget: { scrollTop, scrollHeight, clientHeight } }) => {
    const distance = scrollHeight - scrollTop - clientHeight;
    // Content that shrinks also lowers `scrollTop`, but leaves the view at the end.
    if (scrollTop < lastTop.current && distance > 1) follows.current = false;
    else if (distance < FOLLOW_DISTANCE) follows.current = true;
    lastTop.current = scrollTop;
    setAtEnd(follows.current);
  };
  useLayoutEffect(() => {
    const observer = new ResizeObserver(() => follows.current && scrollToEnd());
    [scroller.current, scroller.current.lastChild].forEach((it) => observer.observe(it));
    return () => observer.disconnect();
  }, []);
  useLayoutEffect(() => {
    if (running) scrollToEnd();
  }, [running]);
  const versions = useMemo(() => Map.groupBy(messages.keys(), (at) => messages[at].parent), [shown]);
  // Keyed by position, so that the buttons that switch versions keep the focus.
  const first = Math.max(0, shown.length - count);
  return html`<div class="transcript">
    <div class="scroller" ref=${scroller} tabindex="0" role="log" aria-label="Conversation" onScroll=${onScroll}>
      <h1 class="hidden">${title || "Conversation"}</h1>
      <ol>
        ${first > 0 && html`<li><button onClick=${() => setCount(count + PAGE_SIZE)}>Show earlier messages</button></li>`}
        ${shown.slice(first).map((at, offset) => html`<${Message} key=${first + offset} chat=${chat} at=${at} message=${messages[at]}
          versions=${versions.get(messages[at].parent)} isLast=${at === shown.at(-1)} isLocked=${Boolean(running)} />`)}
      </ol>
    </div>
    ${!isAtEnd && html`<${IconButton} icon="down" label="Scroll to the end" class="to-end" onClick=${scrollToEnd} />`}
  </div>`;
}

function Conversation({ chat, models, openList }) {
  const { id, title, messages, leaf, isLoading, loadError, saveError, notice } = chat.use();
  const shown = useMemo(() => branch(messages, leaf), [leaf, messages.length, chat.get().revision]);
  const hasMessages = shown.length > 0;
  useLayoutEffect(() => {
    // The URL has the conversation id from the first message on, so that it can be reloaded and bookmarked.
    if (hasMessages && location.hash.startsWith("#talk") === Boolean(location.hash)) location.replace(`#talk/${id}`);
  }, [id, hasMessages]);
  useEffect(() => {
    // A new conversation starts with the last model used in this browser, which may be gone or not for this key.
    const { settings } = chat.get();
    const isGone = models && settings.model !== "auto" && !models.some(({ name }) => name === settings.model);
    if (isGone && !hasMessages && !isLoading) changeSettings(chat, { model: "auto" });
  }, [Boolean(models)]);
  useEffect(() => {
    const controller = new AbortController();
    const resume = () => document.hidden || resumeAnswer(chat);
    for (const type of ["online", "visibilitychange"]) addEventListener(type, resume, { signal: controller.signal });
    resumeAnswer(chat);
    return () => controller.abort();
  }, [chat.get().loadCount]);
  const payload = messages[shown.findLast((at) => messages[at].proof)]?.proof.envelope.payload;
  return html`<div class="conversation" data-saved=${isSettled(chat)}>
    <div class="chat-bar">
      <${IconButton} icon="chats" label="Show conversations" onClick=${openList} />
      <span dir="auto">${title}</span>
      <${IconButton} icon="plus" label="New chat" onClick=${() => location.assign("#talk/new")} />
    </div>
    ${hasMessages ? html`<${Transcript} chat=${chat} shown=${shown} />`
      : loadError ? html`<div class="empty"><h1>This conversation cannot be opened</h1><${ErrorMessage} error=${loadError} /></div>`
      : isLoading ? html`<div class="empty"><p class="waiting">Loading</p></div>`
      : html`<${Welcome} chat=${chat} models=${models} />`}
    <div class="bottom">
      ${account.get()?.isGuest && html`<p class="guest quiet">You are a guest, so this chat is not saved. To sign in, run <code>bizra open</code>.</p>`}
      ${account.get()?.savesChats === false && !account.get().isGuest && html`<p class="guest quiet">You are not signed in, so this chat is not saved. Everybody on this network shares the account ${account.get().name}, and can read its answers.</p>`}
      ${notice && html`<p class="notice" role="status">${notice}</p>`}
      ${hasFailedToSave(chat) && html`<p class="notice actions" role="alert">
        <span class="problem">Not saved: ${saveError.message}</span>
        ${saveError.code === "CONVERSATION_DELETED"
          ? html`<button onClick=${() => saveAsNew(chat)}>Save as a new conversation</button><${ActionButton} verb="Discard" action=${() => remove(id)} />`
          : html`<button onClick=${() => save(chat)}>Try again</button>`}
        <button onClick=${() => exportChat(id, "md")}>Export</button>
      </p>`}
      ${!isLoading && !loadError && html`<${Composer} key="composer" chat=${chat} models=${models ?? []} payload=${payload} />`}
    </div>
  </div>`;
}

/** `item` is the id of the conversation to open, or "new". */
export function Chat({ item }) {
  const chat = useMemo(() => openChat(item), [item]);
  const [showsList, setShowsList] = useState(false);
  const { data } = usePolling("/api/v1/inference/models", 10, "models");
  const models = data?.models.filter((it) => it.available && it.capabilities.includes("completion"));
  return html`<section class="talk">
    <${Sidebar} chat=${chat} openId=${item} isOpen=${showsList} close=${() => setShowsList(false)} />
    ${showsList && html`<div class="scrim" onClick=${() => setShowsList(false)}></div>`}
    <${Conversation} key=${chat} chat=${chat} models=${models} openList=${() => setShowsList(true)} />
  </section>`;
}
