// Account view: a key holder's own keys and data, and what the node's owner can read.
import { html, useState } from "./preact.js";
import { ActionButton } from "./controls.js";
import { InviteForm, KeyForm, KeyList, exportAccount } from "./key-dialogs.js";
import { account, usePolling } from "./node.js";
import { ErrorMessage } from "./words.js";

export function OwnAccount() {
  const { name, mayManageKeys } = account.get();
  const { data, error } = usePolling("/api/v1/key", 5, "keys");
  const [dialog, show] = useState(null);
  const opener = (form) => () => show(html`<${form} parent=${data} show=${show} />`);
  return html`<section>
    <h1>Account of ${name}</h1>
    <p>Your conversations, documents, preferences and budget belong to your account, and all its keys share them. Losing a key loses no data.</p>
    <h2>Your keys</h2>
    <${ErrorMessage} error=${error} />
    ${!mayManageKeys && html`<p class="quiet">The key in this browser has limits of its own, so it cannot manage keys or export data. Use another key, or ask the node's owner.</p>`}
    ${data && mayManageKeys && html`<div class="actions">
      <button class="main" onClick=${opener(InviteForm)}>Sign in another device</button>
      <button onClick=${opener(KeyForm)}>Add a key</button>
    </div>`}
    ${data && html`<${KeyList} parent=${data} show=${show} />`}
    <h2>What the owner can read</h2>
    ${!account.get().isSignedIn && html`<p><strong>You are not signed in, and everybody on this network shares this account.</strong></p>`}
    <p>Other accounts cannot read your data. <strong>The owner of this node can read all of it:</strong></p>
    <ul class="statement">
      <li>The answers that you get. They stay in the node's log of proofs, also after you delete a conversation.</li>
      <li>Your usage by day, model and key, and your preferences.</li>
      <li>Your saved conversations, with your questions, and your documents: by exporting your account, or by adding a key to it.</li>
      <li>The files on the node's machine and its backups, in which your data is not encrypted. The files include a cache of your recent prompts.</li>
    </ul>
    <p>The owner cannot look up the secrets of your keys, because the node stores only their hashes.</p>
    <h2>Your data</h2>
    <p>To have your account and its data removed, ask the node's owner.</p>
    ${mayManageKeys && html`<div class="actions"><${ActionButton} verb="Export my data" action=${() => exportAccount(name)} /></div>`}
    ${dialog}
  </section>`;
}
