// Formatting helpers and components shared by the views.
import { html } from "./preact.js";

/** Formats a count with its noun: `2 chunks`. */
export const plural = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;

/** Formats a byte count: `98 MB`. */
export function formatBytes(bytes) {
  const [unit, name] = bytes >= 1e9 ? [1e9, "GB"] : [1e6, "MB"];
  return `${(bytes / unit).toFixed(bytes >= 10 * unit ? 0 : 1)} ${name}`;
}

/** Formats a duration: `1.2 s`, `5 min`. */
export function formatDuration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 60) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}

/** Formats a parameter count: `135 M`. */
export const formatParameterCount = (count) => (count >= 1e9 ? `${(count / 1e9).toFixed(1)} B` : `${Math.round(count / 1e6)} M`);

/** Formats US dollars with cents, and below ten cents with two significant digits. */
export const formatUsd = (usd) => usd.toLocaleString(undefined, { style: "currency", currency: "USD", ...usd > 0 && usd < 0.1 && { maximumSignificantDigits: 2 } });

/** Formats the local time of day, from Unix milliseconds or a timestamp such as `2026-01-31T12:00:00Z`. */
export const formatTime = (timestamp) => new Date(timestamp).toLocaleTimeString();

/** Status dot for `state`: `good`, `warn`, `bad` or empty. Decorative: the adjacent text gives the status. */
export const StatusDot = ({ state }) => html`<span class="dot ${state}" aria-hidden="true"></span>`;

/** Error message, rendered only if there is an error. */
export const ErrorMessage = ({ error }) => error && html`<p class="problem" role="alert">${error.message}</p>`;

/** Sentences on what may be missing from the text of the file `name`. */
export const Warnings = ({ name, warnings }) => warnings?.length > 0 && html`<p class="warning">${name && html`<bdi>${name}</bdi>: `}${warnings.join(" ")}</p>`;

/** Definition list of name and value pairs. Pairs without a value are omitted. */
export const DefinitionList = ({ of }) => html`<dl class="facts">
  ${of.filter(([, value]) => value != null && value.length !== 0).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}
</dl>`;

/** Copies `text` to the clipboard, and marks `button` with the class `copied` for a moment. */
export async function copyText(text, button) {
  if (navigator.clipboard) await navigator.clipboard.writeText(text);
  else {
    // Pages that are served over plain HTTP from another machine have no Clipboard API.
    const write = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", write, { once: true });
    document.execCommand("copy");
  }
  button.classList.add("copied");
  setTimeout(() => button.classList.remove("copied"), 1500);
}

/** Offers `text`, a string or `Blob`, as a file download. */
export function download(name, type, text) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}
