// Chat view: a conversation with the node's models, with the proof next to each answer.
import { Component, html, useRef, useState } from "./preact.js";
import { NodeError, act, events, shared, useNode } from "./node.js";
import { check, save, show } from "./proof.js";
import { Dot, Facts, Problem, span } from "./words.js";

/**
 * The conversation, oldest first: `{ role, text }`. A user message may have `pictures`. An answer has its `proof` and a verification `report` once
 * complete; it may be `isRunning`, `isStopped`, or have an `error`. Stored until the tab is closed.
 */
const KEY = "bizra-talk";
const said = shared(JSON.parse(sessionStorage.getItem(KEY)) ?? []);
const model = shared("auto");
/** `AbortController` of the answer in progress; null while there is none. */
const running = shared(null);

/** Images attached to the next message, as `data:` URLs, and their maximum number. */
const attached = shared([]);
const PICTURES_MAX = 4;
/** Maximum length of an image's longer side, in pixels. Models use no more, and uploads stay small. */
const SIDE_MAX = 1024;

/** Converts an image file to a downscaled JPEG `data:` URL without EXIF metadata. */
async function picture(file) {
  const image = await createImageBitmap(file);
  const scale = Math.min(1, SIDE_MAX / Math.max(image.width, image.height));
  const canvas = document.createElement("canvas");
  canvas.width = Math.max(1, Math.round(scale * image.width));
  canvas.height = Math.max(1, Math.round(scale * image.height));
  const pen = canvas.getContext("2d");
  pen.fillStyle = "white";
  pen.fillRect(0, 0, canvas.width, canvas.height);
  pen.drawImage(image, 0, 0, canvas.width, canvas.height);
  return canvas.toDataURL("image/jpeg", 0.85);
}

async function attach(files) {
  // Files that are not images are skipped.
  const made = await Promise.all([...files].map((file) => picture(file).catch(() => null)));
  attached.set([...attached.get(), ...made.filter(Boolean)].slice(0, PICTURES_MAX));
}

/** Updates the last message. Messages are replaced, never mutated, so that the others do not re-render. */
const change = (part) => said.set([...said.get().slice(0, -1), { ...said.get().at(-1), ...part }]);

function keep() {
  try {
    sessionStorage.setItem(KEY, JSON.stringify(said.get()));
  } catch {
    // The storage quota is exceeded; the conversation stays on the page.
    sessionStorage.removeItem(KEY);
  }
}

/** Converts the messages `all` to those of a chat request. */
function requestMessages(all) {
  // A rejected message would be rejected again as part of the next request's history.
  const isOfUse = ({ text, error }, at) => text && !error && !all[at + 1]?.error;
  const part = (url) => ({ type: "image_url", image_url: { url } });
  return all.filter(isOfUse).map(({ role, text, pictures }) => (
    { role, content: pictures?.length ? [{ type: "text", text }, ...pictures.map(part)] : text }
  ));
}

/** Requests an answer to the conversation and streams it into the page. */
async function answer() {
  const all = said.get();
  const messages = requestMessages(all);
  const control = new AbortController();
  running.set(control);
  said.set([...all, { role: "assistant", text: "", isRunning: true }]);
  try {
    const request = { model: model.get(), messages, stream: true };
    const response = await act("POST", "/v1/chat/completions", request, control.signal);
    for await (const chunk of events(response)) {
      if (chunk.error) throw new NodeError(response.status, chunk);
      const text = chunk.choices[0]?.delta.content;
      if (text) change({ text: said.get().at(-1).text + text });
      const reasoning = chunk.choices[0]?.delta.reasoning_content;
      if (reasoning) change({ reasoning: (said.get().at(-1).reasoning ?? "") + reasoning });
      if (chunk.bizra) change({ proof: chunk.bizra });
    }
    const { text, proof } = said.get().at(-1);
    if (!proof) throw new NodeError(0, { error: "The answer was interrupted." });
    change({ isRunning: false, report: await check(proof.envelope, text) });
  } catch (error) {
    const { message, code } = error;
    if (control.signal.aborted) change({ isStopped: true });
    // The gates check the complete answer, so rejected text has already been streamed. Remove it.
    else if (code === "CONSTITUTION_VIOLATION") change({ text: "", error: `The gates refused this: ${message}` });
    else change({ error: message });
  }
  change({ isRunning: false });
  running.set(null);
  keep();
}

function ask(text) {
  said.set([...said.get(), { role: "user", text, pictures: attached.get() }]);
  attached.set([]);
  answer();
}

function askAgain() {
  said.set(said.get().slice(0, -1));
  answer();
}

/** Renders `code` and **bold** within a paragraph. */
function spans(text) {
  return text.split(/(`[^`\n]+`|\*\*[^*\n]+\*\*)/).map((part, at) => {
    if (at % 2 === 0) return part;
    return part[0] === "`" ? html`<code>${part.slice(1, -1)}</code>` : html`<strong>${part.slice(2, -2)}</strong>`;
  });
}

/** Renders model output as paragraphs and code blocks. It is inserted only as text, so HTML in it is inert. */
const Prose = ({ text }) => text.split(/^```.*\n?/m).map((part, at) => {
  if (at % 2) return html`<pre tabindex="0"><code>${part.trimEnd()}</code></pre>`;
  return part.split(/\n{2,}/).filter((it) => it.trim()).map((it) => html`<p>${spans(it.trim())}</p>`);
});

function Proof({ message }) {
  const { proof, report } = message;
  const { payload, gates } = proof.envelope;
  const [error, setError] = useState(null);
  const saveBundle = () => {
    const messages = requestMessages(said.get().slice(0, said.get().indexOf(message)));
    const { envelope, salt } = proof;
    save({ envelope, salt, reasoning: message.reasoning }, { messages }).then(() => setError(null), setError);
  };
  const [state, words] = report == null ? ["", "Checking the proof"] : report.valid ? ["good", "Valid proof"] : ["bad", "Not valid"];
  // Expanded next to the answer on wide screens, collapsed below it on narrow ones.
  const isWide = matchMedia("(min-width: 64rem)").matches;
  return html`<details class="proof" open=${isWide}>
    <summary><${Dot} state=${state} />${words}</summary>
    ${report?.error && html`<p class="problem">${report.error}</p>`}
    <${Facts} of=${[
      ["Model", payload.model],
      ["Served as", payload.served_model],
      ["Engine", payload.engine ?? proof.attempts?.at(-1)?.backend],
      ["Gates passed", gates.output?.passed.join?.(", ")],
      ["Speed", `${proof.tokens_per_second.toFixed(0)} tokens/s, ${span(proof.duration_ms / 1000)}`],
    ]} />
    <${Problem} error=${error} />
    <p class="actions">
      <button onClick=${saveBundle}>Save</button>
      <button onClick=${() => show(proof.envelope, message.text)}>Check</button>
    </p>
  </details>`;
}

class Message extends Component {
  shouldComponentUpdate(next) {
    return next.message !== this.props.message || next.isLast !== this.props.isLast;
  }

  render({ message, isLast }) {
    const { role, text, pictures, isRunning, isStopped, error, proof } = message;
    if (role === "user") {
      return html`<li class="asked"><span class="hidden">You: </span>${text}${pictures?.map((url) => html`<img src=${url} alt="Attached image" />`)}</li>`;
    }
    return html`<li class="answered">
      <div class="text">
        <span class="hidden">Answer: </span>
        <${Prose} text=${text} />
        ${isRunning && !text && html`<p class="waiting">Thinking</p>`}
        ${error && html`<p class="problem" role="alert">${error}</p>`}
        ${isStopped && html`<p class="quiet">Stopped. An incomplete answer has no proof.</p>`}
        ${!isRunning && html`<p class="actions">
          ${text && navigator.clipboard && html`<button onClick=${() => navigator.clipboard.writeText(text)}>Copy</button>`}
          ${isLast && html`<button onClick=${askAgain}>Answer again</button>`}
        </p>`}
      </div>
      ${proof && html`<${Proof} message=${message} />`}
    </li>`;
  }
}

const IDEAS = ["What is gravity?", "Write a haiku about the sea.", "Explain what a hash is, in two sentences."];

function Empty({ models }) {
  const isDemo = models?.every((it) => !it.available || it.note?.includes("demo"));
  return html`<div class="empty">
    <h1>Talk with this node</h1>
    <p>Models answer on your own machine. Each answer comes with a signed proof that anybody can check.</p>
    ${isDemo && html`<p class="hint">There is only a demo model here, which knows nothing. <a href="#models">Pull a real one</a>.</p>`}
    <p class="ideas">${IDEAS.map((idea) => html`<button onClick=${() => ask(idea)}>${idea}</button>`)}</p>
  </div>`;
}

/** Thumbnails of the images attached to the next message. */
function Attached() {
  const urls = attached.use();
  const remove = (at) => attached.set(urls.filter((_, other) => other !== at));
  return urls.length > 0 && html`<p class="attached">
    ${urls.map((url, at) => html`<button type="button" aria-label="Remove this image" title="Remove" onClick=${() => remove(at)}><img src=${url} alt="" /></button>`)}
  </p>`;
}

/** Button that attaches images. */
function Attach() {
  const file = useRef();
  const bring = ({ target }) => attach(target.files).then(() => { target.value = ""; });
  return html`
    <input ref=${file} type="file" accept="image/*" multiple hidden aria-label="Images" onChange=${bring} />
    <button type="button" aria-label="Add images" title="Add images" onClick=${() => file.current.click()}>+</button>`;
}

/** Number of messages rendered initially, and added by each "Show earlier messages". */
const DRAWN = 100;

export function Talk() {
  const messages = said.use();
  const [drawn, setDrawn] = useState(DRAWN);
  const first = Math.max(0, messages.length - drawn);
  const stopper = running.use();
  const chosen = model.use();
  const { data } = useNode("/api/v1/inference/models", 10, "models");
  const models = data?.models ?? [];
  const isSeeing = models.some((it) => it.available && it.reads_images && (chosen === "auto" || it.name === chosen));
  const box = useRef();
  const submit = (event) => {
    event.preventDefault();
    const text = box.current.value.trim();
    if (!text || stopper) return;
    box.current.value = "";
    ask(text);
  };
  const press = (event) => event.key === "Enter" && !event.shiftKey && !event.isComposing && submit(event);
  return html`<section class="talk">
    <div class="scroller" tabindex="0" role="log" aria-label="Conversation">
      ${messages.length > 0 ? html`<h1 class="hidden">Conversation</h1>` : html`<${Empty} models=${data?.models} />`}
      <ol>
        ${first > 0 && html`<li><button onClick=${() => setDrawn(drawn + DRAWN)}>Show earlier messages</button></li>`}
        ${messages.slice(first).map((message, at) => html`<${Message} key=${first + at} message=${message} isLast=${first + at === messages.length - 1} />`)}
      </ol>
    </div>
    <form onSubmit=${submit}>
      <${Attached} />
      <textarea ref=${box} rows="1" autofocus aria-label="Message" placeholder="Ask something" onKeyDown=${press}></textarea>
      <div>
        <select aria-label="Model" value=${chosen} onChange=${(event) => model.set(event.target.value)}>
          <option value="auto">Any model</option>
          ${models.filter((it) => it.available).map((it) => html`<option value=${it.name}>${it.name}</option>`)}
        </select>
        ${isSeeing && html`<${Attach} />`}
        ${messages.length > 0 && !stopper && html`<button type="button" onClick=${() => { said.set([]); keep(); }}>New</button>`}
        ${stopper
          ? html`<button type="button" class="main" onClick=${() => stopper.abort()}>Stop</button>`
          : html`<button class="main">Send</button>`}
      </div>
    </form>
  </section>`;
}
