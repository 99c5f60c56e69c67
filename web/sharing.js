// Folders of documents that the user shares with other accounts, and those that others share with the user.
import { html } from "./preact.js";
import { ActionButton, useAction } from "./controls.js";
import { account, sendInteractive } from "./node.js";
import { ErrorMessage } from "./words.js";

/** Returns the folders that `documents` are in, and then the documents themselves. */
function shareable(documents) {
  const names = documents.map((it) => it.name).filter((it) => !it.startsWith(".chats/"));
  const folders = names.flatMap((name) => [...name.matchAll(/\//g)].map(({ index }) => name.slice(0, index + 1)));
  return [...new Set([...folders, ...names])];
}

export function Sharing({ documents, shares, onChange }) {
  const { name, isOwner, mayManageKeys } = account.get();
  const mayChange = isOwner || mayManageKeys;
  const change = (action, folder, other) => sendInteractive("POST", "/api/v1/memory/shares", { action, folder, account: other }).then(onChange);
  const [offer, { error }] = useAction(async (event) => {
    event.preventDefault();
    const { folder, reader } = event.target.elements;
    await change("share", folder.value, reader.value.trim());
    reader.value = "";
  });
  const choices = mayChange ? shareable(documents) : [];
  const row = ({ folder, from, to, accepted, documents: names = [] }) => html`<li class="row" key=${[folder, from, to].join("\n")}>
    <div>
      <strong dir="auto">${folder}</strong>
      <p class="quiet">${from === name ? (accepted ? `Shared with ${to}` : `Offered to ${to}, who has not accepted yet`)
        : accepted ? `From ${from}` : `${from} offers this. If you accept, what ${from} puts there can enter your chats.`}</p>
      ${from !== name && html`<details><summary class="quiet">Documents</summary><p class="quiet" dir="auto">${names.join(", ") || "None"}</p></details>`}
    </div>
    ${mayChange && html`<div class="actions">
      ${from !== name && !accepted && html`<${ActionButton} verb="Accept" subject=${folder} action=${() => change("accept", folder, from)} />`}
      ${from === name
        ? html`<${ActionButton} verb="Stop sharing" subject="${folder} with ${to}" action=${() => change("unshare", folder, to)} />`
        : html`<${ActionButton} verb=${accepted ? "Leave" : "Decline"} subject=${folder} action=${() => change("decline", folder, from)} />`}
    </div>`}
  </li>`;
  return shares.length + choices.length > 0 && html`
    <h2>Sharing</h2>
    <ul class="shares">${shares.map(row)}</ul>
    ${choices.length > 0 && html`<form class="inline" onSubmit=${offer}>
      <select name="folder" aria-label="Folder or document to share">${choices.map((it) => html`<option key=${it} value=${it}>${it}</option>`)}</select>
      <input name="reader" aria-label="Account to share with" placeholder="Account" autocapitalize="off" required />
      <button>Share</button>
    </form>`}
    <${ErrorMessage} error=${error} />`;
}
