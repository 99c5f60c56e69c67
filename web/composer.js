// Form for the next message, with its images, the choice of model, and the use of the context window.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { ChatSettings } from "./chat-settings.js";
import { changeSettings, usesMemory } from "./conversation.js";
import { direction } from "./direction.js";
import { sendMessage } from "./generation.js";
import { Icon, IconButton } from "./icons.js";
import { isSendKey } from "./message.js";
import { account } from "./node.js";
import { ErrorMessage } from "./words.js";

const IMAGES_MAX = 4;
/** Maximum length of an image's longer side, in pixels. Models use no more, and uploads stay small. */
const SIDE_MAX = 1024;

/** Converts an image file to a downscaled JPEG `data:` URL without EXIF metadata. */
async function encodeImage(file) {
  const image = await createImageBitmap(file);
  const scale = Math.min(1, SIDE_MAX / Math.max(image.width, image.height));
  const canvas = document.createElement("canvas");
  canvas.width = Math.max(1, Math.round(scale * image.width));
  canvas.height = Math.max(1, Math.round(scale * image.height));
  const context = canvas.getContext("2d");
  context.fillStyle = "white";
  context.fillRect(0, 0, canvas.width, canvas.height);
  context.drawImage(image, 0, 0, canvas.width, canvas.height);
  return canvas.toDataURL("image/jpeg", 0.85);
}

const compact = new Intl.NumberFormat("en", { notation: "compact" });

/** Tokens of the conversation up to the answer with this envelope `payload`, against the model's context window. */
function ContextUse({ payload, models, chosen }) {
  const used = payload.prompt_tokens + payload.completion_tokens;
  const size = models.find(({ name }) => name === (chosen === "auto" ? payload.model : chosen))?.context_length;
  return html`<span class="context" title="Context window: ${used.toLocaleString()}${size ? ` of ${size.toLocaleString()}` : ""} tokens used">
    ${size && html`<meter aria-label="Context used" value=${used} max=${size} low=${0.8 * size} high=${0.95 * size} optimum="0"></meter>`}
    <span>${compact.format(used)}${size ? ` / ${compact.format(size)}` : ""} tokens</span>
  </span>`;
}

/** `models` are those that can chat now, and `payload` is that of the latest answer's envelope. */
export function Composer({ chat, models, payload }) {
  const { settings, running } = chat.get();
  const [images, setImages] = useState([]);
  const [error, setError] = useState(null);
  const [showsSettings, setShowsSettings] = useState(false);
  const [textarea, filePicker] = [useRef(), useRef()];
  const setDraft = (text) => {
    chat.draft = text;
    textarea.current.dir = direction(text) ?? "ltr";
  };
  useLayoutEffect(() => {
    setDraft(textarea.current.value = chat.draft);
    // The user may have started a search while the conversation was loading.
    if (document.activeElement?.matches("input")) return;
    // On a phone, the keyboard would cover the conversation.
    if (!matchMedia("(pointer: coarse)").matches) textarea.current.focus();
  }, []);
  const readsImages = models.some((it) => it.reads_images && (settings.model === "auto" || it.name === settings.model));
  const attach = async (files) => {
    const encoded = await Promise.all(files.map((file) => encodeImage(file).catch(() => null)));
    const all = [...images, ...encoded.filter(Boolean)];
    const problem = encoded.includes(null) ? "Only images can be attached." : all.length > IMAGES_MAX && `A message can have ${IMAGES_MAX} images.`;
    setError(problem && { message: problem });
    setImages(all.slice(0, IMAGES_MAX));
  };
  const pick = ({ target }) => attach([...target.files]).then(() => { target.value = ""; });
  const paste = ({ clipboardData: { files } }) => readsImages && files.length > 0 && attach([...files]);
  const submit = (event) => {
    event.preventDefault();
    const text = textarea.current.value.trim();
    if (running || (!text && images.length === 0)) return;
    setDraft(textarea.current.value = "");
    setImages([]);
    setError(null);
    sendMessage(chat, { text, images: images.length > 0 ? images : undefined });
  };
  const names = [...new Set(models.map((it) => it.name))];
  const isCustomized = settings.system || settings.tools?.length > 0 || Object.keys(settings.sampling ?? {}).length > 0;
  return html`<form class="composer" onSubmit=${submit}>
      <${ErrorMessage} error=${error} />
      ${images.length > 0 && html`<p class="attached">${images.map((url, index) => html`
        <button type="button" aria-label="Remove this image" title="Remove" onClick=${() => setImages(images.toSpliced(index, 1))}><img src=${url} alt="" /></button>`)}
      </p>`}
      <textarea key="text" ref=${textarea} rows="1" aria-label="Message" placeholder="Ask something" onPaste=${paste}
        onInput=${(event) => setDraft(event.target.value)} onKeyDown=${(event) => isSendKey(event) && submit(event)}></textarea>
      <div>
        ${readsImages && html`
          <input ref=${filePicker} type="file" accept="image/*" multiple hidden aria-label="Images" onChange=${pick} />
          <${IconButton} icon="image" label="Add images" onClick=${() => filePicker.current.click()} />`}
        <${IconButton} icon="settings" label="Settings" class=${isCustomized ? "active" : ""} onClick=${() => setShowsSettings(true)} />
        ${!account.get()?.isGuest && html`<button type="button" role="switch" aria-checked=${String(usesMemory(settings))} title="Answer from your documents, with sources"
          onClick=${() => changeSettings(chat, { usesMemory: !usesMemory(settings) })}><${Icon} name="memory" />Memory</button>`}
        <select aria-label="Model" value=${settings.model} onChange=${(event) => changeSettings(chat, { model: event.target.value })}>
          <option value="auto">Any model</option>
          ${names.map((name) => html`<option value=${name}>${name}${models.find((it) => it.name === name).external && " (cloud)"}</option>`)}
          ${settings.model !== "auto" && !names.includes(settings.model) && html`<option value=${settings.model}>${settings.model}${names.length > 0 && " (not available)"}</option>`}
        </select>
        ${running
          ? html`<${IconButton} icon="stop" label="Stop" class="main" onClick=${() => running.abort()} />`
          : html`<${IconButton} icon="send" label="Send" class="main" onClick=${submit} />`}
      </div>
    </form>
    <p class="composer-footer">${payload && html`<${ContextUse} payload=${payload} models=${models} chosen=${settings.model} />`}</p>
    ${showsSettings && html`<${ChatSettings} chat=${chat} close=${() => setShowsSettings(false)} />`}`;
}
