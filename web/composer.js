// Form for the next message, with its images and files, the choice of model, and the use of the context window.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { FileChip, compact, readFile } from "./attachments.js";
import { ChatSettings } from "./chat-settings.js";
import { changeSettings, usesMemory } from "./conversation.js";
import { direction } from "./direction.js";
import { sendMessage } from "./generation.js";
import { Icon, IconButton } from "./icons.js";
import { useFileDrop } from "./memory.js";
import { isSendKey } from "./message.js";
import { account } from "./node.js";
import { ErrorMessage, Warnings } from "./words.js";

const IMAGES_MAX = 4;
const FILES_MAX = 8;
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
  // These outlive the view, as does the reading of a file.
  const { images, files, error } = chat.attached.use();
  const [setImages, setFiles, setError] = ["images", "files", "error"].map((name) => (change) => (
    chat.attached.set({ ...chat.attached.get(), [name]: change(chat.attached.get()[name]) })
  ));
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
  const attach = (chosen) => {
    setError(() => null);
    const report = (message) => setError((last) => ({ message: [last?.message, message].filter(Boolean).join(" ") }));
    const { image: pictures = [], other = [] } = Object.groupBy(chosen, (it) => (it.type.startsWith("image/") ? "image" : "other"));
    if (pictures.length > 0 && !readsImages) report("This model cannot read images.");
    if (images.length + pictures.length > IMAGES_MAX || files.length + other.length > FILES_MAX) report(`A message can have ${IMAGES_MAX} images and ${FILES_MAX} files.`);
    for (const file of readsImages ? pictures : []) {
      encodeImage(file).then((url) => setImages((last) => [...last, url].slice(0, IMAGES_MAX)), () => report(`${file.name}: this image cannot be read.`));
    }
    for (const file of other.slice(0, FILES_MAX - files.length)) {
      const pending = { name: file.name };
      const replace = (...read) => setFiles((last) => last.flatMap((it) => (it === pending ? read : it)));
      setFiles((last) => [...last, pending]);
      readFile(file).then(replace, (error) => (replace(), report(`${file.name}: ${error.message}.`)));
    }
  };
  useFileDrop((transfer) => attach([...transfer.files]));
  const pick = ({ target }) => {
    attach([...target.files]);
    target.value = "";
  };
  // Office programs put a picture of the selection beside its text.
  const paste = ({ clipboardData: data }) => data.files.length > 0 && (readsImages || !data.types.includes("text/plain")) && attach([...data.files]);
  const isReading = files.some((it) => !it.id);
  const submit = (event) => {
    event.preventDefault();
    const text = textarea.current.value.trim();
    if (running || isReading || (!text && images.length + files.length === 0)) return;
    setDraft(textarea.current.value = "");
    chat.attached.set({ images: [], files: [] });
    sendMessage(chat, { text, images: images.length > 0 ? images : undefined, files: files.length > 0 ? files : undefined });
  };
  const names = [...new Set(models.map((it) => it.name))];
  const isCustomized = settings.system || settings.tools?.length > 0 || Object.keys(settings.sampling ?? {}).length > 0;
  return html`<form class="composer" onSubmit=${submit}>
      <${ErrorMessage} error=${error} />
      ${images.length > 0 && html`<p class="attached">${images.map((url, index) => html`
        <button type="button" aria-label="Remove this image" title="Remove" onClick=${() => setImages((last) => last.toSpliced(index, 1))}><img src=${url} alt="" /></button>`)}
      </p>`}
      ${files.length > 0 && html`<p class="attached">${files.map((file) => html`<${FileChip} file=${file}>
        <${IconButton} icon="close" label="Remove ${file.name}" onClick=${() => setFiles((last) => last.filter((it) => it !== file))} />
      <//>`)}</p>`}
      ${files.map((file) => html`<${Warnings} ...${file} />`)}
      <textarea key="text" ref=${textarea} rows="1" aria-label="Message" placeholder="Ask something" onPaste=${paste}
        onInput=${(event) => setDraft(event.target.value)} onKeyDown=${(event) => isSendKey(event) && submit(event)}></textarea>
      <div>
        <input ref=${filePicker} type="file" multiple hidden aria-label="Files" onChange=${pick} />
        <${IconButton} icon="attach" label=${readsImages ? "Attach files or images" : "Attach files"} onClick=${() => filePicker.current.click()} />
        <${IconButton} icon="settings" label="Settings" class=${isCustomized ? "active" : ""} onClick=${() => setShowsSettings(true)} />
        ${!account.get()?.isGuest && html`<button type="button" role="switch" aria-checked=${String(usesMemory(settings))} title="Answer from your documents, with sources"
          onClick=${() => changeSettings(chat, { usesMemory: !usesMemory(settings) })}><${Icon} name="memory" />Documents</button>`}
        <select aria-label="Model" value=${settings.model} onChange=${(event) => changeSettings(chat, { model: event.target.value })}>
          <option value="auto">Any model</option>
          ${names.map((name) => html`<option value=${name}>${name}${models.find((it) => it.name === name).external && " (cloud)"}</option>`)}
          ${settings.model !== "auto" && !names.includes(settings.model) && html`<option value=${settings.model}>${settings.model}${names.length > 0 && " (not available)"}</option>`}
        </select>
        ${running
          ? html`<${IconButton} icon="stop" label="Stop" class="main" onClick=${() => running.abort()} />`
          : html`<${IconButton} icon="send" label="Send" class="main" disabled=${isReading} onClick=${submit} />`}
      </div>
    </form>
    <p class="composer-footer">${payload && html`<${ContextUse} payload=${payload} models=${models} chosen=${settings.model} />`}</p>
    ${showsSettings && html`<${ChatSettings} chat=${chat} close=${() => setShowsSettings(false)} />`}`;
}
