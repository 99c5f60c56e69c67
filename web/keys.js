// API keys view: the owner manages accounts and their keys.
import { html, useState } from "./preact.js";
import { ActionButton, ConfirmButton, Field, FormDialog } from "./controls.js";
import { InviteForm, KeyForm, KeyList, KeyTitle, changeKeys, exportAccount, formatFacts } from "./key-dialogs.js";
import { sendInteractive, refetch, usePolling } from "./node.js";
import { Budget, describeLimits } from "./usage.js";
import { ErrorMessage } from "./words.js";

/** Maximum number of rows; the filter finds the other accounts. */
const ROWS_MAX = 100;

/** Number of accounts from which the list has a filter. */
const FILTER_MIN = 10;

function RemoveForm({ name, onClose }) {
  const submit = async (form) => {
    if (form.get("name").trim() !== name) throw new Error(`Type ${name} to remove this account.`);
    await sendInteractive("DELETE", `/api/v1/accounts/${name}`);
    refetch("keys");
    onClose();
  };
  return html`<${FormDialog} title="Remove ${name}?" verb="Remove" isDestructive onSubmit=${submit} onClose=${onClose}>
    <p>This deletes the account with its keys, conversations, documents and preferences, and erases its answers. <strong>It cannot be undone</strong>, and can take minutes. Existing backups keep the data.</p>
    <${Field} label="Type ${name} to confirm"><input name="name" required autocomplete="off" autocapitalize="none" /><//>
  <//>`;
}

function AccountRow({ status, show }) {
  const { name, limits, suspended, keys } = status;
  const opener = (verb, label, dialog, style) => html`<button class=${style} aria-label=${label} onClick=${() => show(dialog)}>${verb}</button>`;
  return html`<li class="row account-row">
    <div>
      <${KeyTitle} title=${name} status=${status} badge=${limits.member ? "member" : keys.length === 0 && "no keys"} />
      <p class="quiet">${formatFacts(describeLimits(limits))}</p>
      ${suspended && html`<p class="quiet">Restored from a backup. Reactivate it, then revoke the keys that were revoked after the backup was made.</p>`}
    </div>
    <${Budget} apiKey=${status} />
    <div class="actions">
      ${suspended && html`<${ActionButton} verb="Reactivate" subject=${name} action=${() => changeKeys("POST", `${name}/confirm`)} />`}
      ${opener("Edit", `Edit ${name}`, html`<${KeyForm} existing=${status} show=${show} />`)}
      ${limits.member
        ? html`<${ConfirmButton} verb="Revoke" subject=${name} action=${() => changeKeys("DELETE", name)}>The default limits for members then apply to this member again.<//>`
        : html`
          ${opener("Invite", `Invite ${name}`, html`<${InviteForm} parent=${status} show=${show} />`)}
          ${opener("Add a key", `Add a key to ${name}`, html`<${KeyForm} parent=${status} show=${show} />`)}
          <${ActionButton} verb="Export" subject=${name} action=${() => exportAccount(name)} />
          ${opener("Remove", `Remove ${name}`, html`<${RemoveForm} name=${name} onClose=${() => show(null)} />`, "danger")}`}
    </div>
    ${!limits.member && html`<${KeyList} parent=${status} show=${show} />`}
  </li>`;
}

export function Keys() {
  const { data, error } = usePolling("/api/v1/keys", 5, "keys");
  const [dialog, show] = useState(null);
  const [filter, setFilter] = useState("");
  // Beyond the first page, accounts are found by the start of their name.
  const isLater = data?.next && filter.trim() >= data.next;
  const later = usePolling(isLater ? `/api/v1/keys?limit=${ROWS_MAX}&from=${encodeURIComponent(filter.trim())}` : null, 5, "keys");
  const all = [...data?.keys ?? [], ...(isLater && later.data?.keys) || []];
  const matches = all.filter((it) => it.name.toLowerCase().includes(filter.trim().toLowerCase())).sort((a, b) => a.name.localeCompare(b.name));
  const opener = (form) => () => show(html`<${form} taken=${all.map((it) => it.name)} show=${show} />`);
  return html`<section>
    <div class="heading">
      <h1>Accounts and API keys</h1>
      ${data && html`<div class="actions">
        <button onClick=${opener(KeyForm)}>Create a key</button>
        <button class="main" onClick=${opener(InviteForm)}>Invite a person</button>
      </div>`}
    </div>
    <p>Give each person or program its own account instead of the node's token. An account sees only its own data, and keeps it when a key is rotated or revoked.</p>
    <${ErrorMessage} error=${error} />
    ${(all.length >= FILTER_MIN || filter) && html`<input type="search" aria-label="Filter by name" placeholder="Filter by name" onInput=${(event) => setFilter(event.target.value)} />`}
    ${data && matches.length === 0 && html`<p class="placeholder">${all.length ? "No account has such a name." : "No accounts yet. The first one ends access without a key."}</p>`}
    <ul>${matches.slice(0, ROWS_MAX).map((it) => html`<${AccountRow} key=${it.name} status=${it} show=${show} />`)}</ul>
    ${matches.length > ROWS_MAX && html`<p class="quiet">And ${data.next ? "many" : matches.length - ROWS_MAX} more. Use the filter to find them.</p>`}
    ${dialog}
  </section>`;
}
