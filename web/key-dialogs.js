// Dialogs and rows that manage API keys, for the owner and for key holders. `alice` names an account, `alice:phone` a key.
import { html, useState } from "./preact.js";
import { ActionButton, Checkbox, ConfirmButton, Copyable, Field, FormDialog, Modal, UsdFields } from "./controls.js";
import { account, refetch, rotateCredential, sendInteractive, signOut, usePolling } from "./node.js";
import { describeLimits } from "./usage.js";
import { StatusDot, download } from "./words.js";

/** Values of the limits that are not set. */
const NO_LIMITS = {
  models: [],
  tokens_per_day: null,
  usd_per_day: null,
  usd_per_month: null,
  tokens_per_conversation: null,
  usd_per_conversation: null,
  on_loop: null,
  requests_per_minute: null,
  expires: null,
  fallback_model: null,
  priority: null,
  allowed_members: null,
  never_external: false,
  memory: false,
  preferences: false,
  networks: [],
};

/** Width of the light border that scanners need around a QR code, in modules. */
const QUIET_ZONE = 4;

/** Address of this page, with a trailing slash. Behind a reverse proxy it may have a path. */
const PAGE_URL = new URL(".", location.href).href;

const isLoopback = (url) => /^((.+\.)?localhost|127(\.\d+){3}|0\.0\.0\.0|\[::1?\])$/.test(new URL(url).hostname);
const formatDate = (timestamp) => new Date(timestamp).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

/** Sends a request to `/api/v1/keys/{path}`, refreshes the lists of keys, and resolves to the response's JSON. */
export async function changeKeys(method, path, body) {
  const response = await sendInteractive(method, `/api/v1/keys/${path}`, body);
  refetch("keys");
  return response.json();
}

/** Downloads all data of the account `name`. */
export async function exportAccount(name) {
  const response = await sendInteractive("GET", `/api/v1/accounts/${name}/export`);
  const data = await response.blob();
  download(response.headers.get("content-disposition")?.match(/filename="?([^";]+)/)?.[1] ?? `${name}.jsonl`, data.type, data);
}

/** Formats a timestamp as the local date of an `<input type="date">`. */
function localDate(timestamp) {
  const date = new Date(timestamp);
  return new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 10);
}

const toggled = (list, item) => (list.includes(item) ? list.filter((it) => it !== item) : [...list, item]);

/**
 * Name of a new account, or label of a new key of the account `parent`. It refuses the names `taken`: the node would
 * hand out a key for such an account, and with it another person's data.
 */
function NameField({ parent, taken = parent.keys.map((it) => it.label) }) {
  const check = ({ target }) => target.setCustomValidity(taken.includes(target.value) ? `${target.value} already exists. Choose another name.` : "");
  return html`<${Field} label=${parent ? "Label" : "Name"} hint="${parent ? "The device or program, such as phone" : "The person or program"}. Letters, digits, - and _ only.">
    <input name="name" required pattern="[A-Za-z0-9_\\-]+" maxlength="64" title="Letters, digits, - and _ only" autocomplete="off" autocapitalize="none" onInput=${check} />
  <//>`;
}

const newName = (parent, form) => (parent ? `${parent.name}:${form.get("name")}` : form.get("name"));

/**
 * Form for the limits of `existing`, which is `{ name, limits }`, or else for a new account whose name is not in `taken`.
 * With the account `parent`, it is about one of its keys instead. `show` replaces the dialog; null closes it.
 */
export function KeyForm({ existing, parent, taken, show }) {
  const { isOwner } = account.get();
  const limits = { ...NO_LIMITS, ...existing?.limits };
  const [models, setModels] = useState(limits.models);
  const [members, setMembers] = useState(limits.allowed_members);
  const available = usePolling("/api/v1/inference/models", 60).data?.models.map((it) => it.name) ?? [];
  const peers = usePolling(isOwner ? "/api/v1/federation/peers" : null, 60).data?.peers ?? [];
  // A key may name models and members that are gone, or not here yet.
  const modelNames = [...new Set([...limits.models, limits.fallback_model, ...parent?.limits.models.length ? parent.limits.models : available])].filter(Boolean);
  const listedId = (peer) => (limits.allowed_members?.includes(peer.peer_id) ? peer.peer_id : peer.node_id);
  const memberNames = new Map([...(limits.allowed_members ?? []).map((id) => [id, id]), ...peers.map((it) => [listedId(it), it.name])]);
  const [fallback, setFallback] = useState(limits.fallback_model ?? "");
  const [onLoop, setOnLoop] = useState(limits.on_loop ?? "");
  const expiryDate = limits.expires ? localDate(limits.expires) : "";
  const unset = parent ? "As the account" : "No limit";

  const submit = async (form) => {
    const number = (name) => (form.get(name) === "" ? null : Number(form.get(name)));
    const date = form.get("expires");
    const next = {
      models,
      tokens_per_day: number("tokens_per_day"),
      usd_per_day: number("usd_per_day"),
      usd_per_month: number("usd_per_month"),
      tokens_per_conversation: number("tokens_per_conversation"),
      usd_per_conversation: number("usd_per_conversation"),
      on_loop: form.get("on_loop") || null,
      requests_per_minute: number("requests_per_minute"),
      allowed_members: members,
      never_external: form.has("never_external"),
      ...form.has("networks") && { networks: form.get("networks").split(/[\s,]+/).filter(Boolean) },
      ...!parent && { priority: number("priority"), fallback_model: fallback || null, memory: form.has("memory"), preferences: form.has("preferences") },
    };
    if (date !== expiryDate) next.expires = date ? new Date(`${date}T23:59:59`).toISOString() : null;
    // Sending the other limits too would undo what was changed elsewhere while this form was open.
    const changes = Object.fromEntries(Object.entries(next).filter(([name, value]) => JSON.stringify(value) !== JSON.stringify(limits[name])));
    if (existing) return changeKeys("POST", `${existing.name}/change`, changes).then(() => show(null));
    const name = newName(parent, form);
    show(html`<${Secret} name=${name} created=${await changeKeys("POST", name, changes)} onClose=${() => show(null)} />`);
  };
  const title = existing ? `Limits of ${existing.name}` : parent ? `New API key of ${parent.name}` : "New account with an API key";
  return html`<${FormDialog} title=${title} verb=${existing ? "Save" : "Create"} onSubmit=${submit} onClose=${() => show(null)}>
    ${!existing && html`<${NameField} parent=${parent} taken=${taken} />`}
    ${parent && html`<p class="quiet">The account's limits always apply. A key with limits of its own, or an expiry, cannot manage keys or export data.</p>`}
    <div class="fields">
      <${Field} label="Budget" hint="Tokens per day (UTC)">
        <input name="tokens_per_day" type="number" min="0" max="1000000000000" placeholder=${unset} defaultValue=${limits.tokens_per_day ?? ""} />
      <//>
      <${UsdFields} limits=${limits} placeholder=${unset} />
      <${Field} label="Rate limit" hint="Requests per minute">
        <input name="requests_per_minute" type="number" min="1" max="1000000" placeholder=${unset} defaultValue=${limits.requests_per_minute ?? ""} />
      <//>
      <${Field} label="Last valid day" hint="Empty: never expires">
        <input name="expires" type="date" min=${existing ? null : localDate(Date.now())} max="9998-12-31" defaultValue=${expiryDate} />
      <//>
    </div>
    <fieldset>
      <legend>Models</legend>
      <small>${models.length ? "It can use only the selected models." : `None is selected, so it can use every model${parent ? " of the account" : ""}.`}</small>
      <div class="choices">${modelNames.map((name) => html`<${Checkbox} key=${name} checked=${models.includes(name)} onChange=${() => setModels(toggled(models, name))}>
        ${name}${models[0] === name && html` <span class="badge">default</span>`}
      <//>`)}</div>
    </fieldset>
    <details>
      <summary>More options</summary>
      <div class="fields">
        <${Field} label="Tokens per conversation">
          <input name="tokens_per_conversation" type="number" min="0" max="1000000000000" placeholder=${unset} defaultValue=${limits.tokens_per_conversation ?? ""} />
        <//>
        <${Field} label="Dollars per conversation">
          <input name="usd_per_conversation" type="number" min="0" max="1000000" step="any" placeholder=${unset} defaultValue=${limits.usd_per_conversation ?? ""} />
        <//>
        <${Field} label="An agent in a loop">
          <select name="on_loop" value=${onLoop} onChange=${(event) => setOnLoop(event.target.value)}>
            ${[["", "Default"], ["report", "Is reported"], ["next_model", "Changes model"], ["stop", "Is stopped"]].map(([value, name]) => html`<option value=${value}>${name}</option>`)}
          </select>
        <//>
      </div>
      ${!parent && html`
        <div class="fields">
          <${Field} label="Fallback model" hint="Answers once the budget is spent">
            <select value=${fallback} onChange=${(event) => setFallback(event.target.value)}>
              <option value="">None</option>
              ${modelNames.map((name) => html`<option key=${name} value=${name}>${name}</option>`)}
            </select>
          <//>
          <${Field} label="Priority" hint="Weight in the queue, 1 to 10">
            <input name="priority" type="number" min="1" max="10" placeholder="1" defaultValue=${limits.priority ?? ""} />
          <//>
        </div>
        <${Checkbox} name="memory" defaultChecked=${limits.memory}>Answer every chat from its documents and preferences<//>
        <${Checkbox} name="preferences" defaultChecked=${limits.preferences}>Apply its preferences to every chat<//>`}
      ${parent && isOwner && html`<${Field} label="Networks" hint="Everybody at these addresses uses this key without its secret, and can read the account's data. Behind a proxy or tunnel, that may be anybody.">
        <input name="networks" placeholder="192.168.1.0/24" autocomplete="off" defaultValue=${limits.networks?.join(", ") ?? ""} />
      <//>`}
      <${Checkbox} name="never_external" defaultChecked=${limits.never_external}>Never send its prompts to an external backend, such as a cloud provider<//>
      ${isOwner && html`<${Checkbox} checked=${members !== null} onChange=${() => setMembers(members ? null : [])}>Send its prompts only to selected members of the federation<//>`}
      ${members && html`<div class="choices nested">
        ${[...memberNames].map(([id, name]) => html`<${Checkbox} key=${id} checked=${members.includes(id)} onChange=${() => setMembers(toggled(members, id))}>${name}<//>`)}
        ${members.length === 0 && html`<small>None is selected, so no member gets them.</small>`}
      </div>`}
    </details>
  <//>`;
}

/** Settings to paste into each kind of client. */
const CLIENTS = {
  "OpenAI clients": (url, secret) => `export OPENAI_BASE_URL=${url}/v1\nexport OPENAI_API_KEY=${secret}`,
  "Anthropic clients": (url, secret) => `export ANTHROPIC_BASE_URL=${url}\nexport ANTHROPIC_AUTH_TOKEN=${secret}`,
  "Ollama's Python client": (url, secret) => `export OLLAMA_HOST=${url}\nexport OLLAMA_API_KEY=${secret}`,
  "Claude Code": (url, secret) => `BIZRA_TOKEN=${secret} \\\n  bizra --url ${url} launch claude`,
  Codex: (url, secret) => `BIZRA_TOKEN=${secret} \\\n  bizra --url ${url} launch codex`,
  curl: (url, secret) => [
    `curl ${url}/v1/chat/completions`,
    `-H 'Authorization: Bearer ${secret}'`,
    "-H 'Content-Type: application/json'",
    `-d '{"model": "auto", "messages": [{"role": "user", "content": "Hello"}]}'`,
  ].join(" \\\n  "),
};

const FirstAccountNotice = ({ created }) => created.is_first_account && html`<p class="notice">
  This is the node's first account, so <strong>access without a key has ended</strong>, also for programs on its own machine.
</p>`;

/** Shows the new secret of the key `name`, which the node does not store. */
function Secret({ name, created, onClose }) {
  const [client, setClient] = useState(Object.keys(CLIENTS)[0]);
  return html`<${Modal} title="API key of ${name}" onClose=${onClose}>
    <p>Copy the key now: <strong>it is not shown again</strong>. It also signs its holder in to this page.</p>
    <${Copyable} text=${created.secret} subject="the key" />
    <${Field} label="Settings for">
      <select onChange=${(event) => setClient(event.target.value)}>${Object.keys(CLIENTS).map((name) => html`<option value=${name}>${name}</option>`)}</select>
    <//>
    <${Copyable} text=${CLIENTS[client](PAGE_URL.slice(0, -1), created.secret)} subject="the settings" />
    ${isLoopback(PAGE_URL) && html`<p class="quiet">This address works only on this machine. Other machines need the address at which the node is shared.</p>`}
    <${FirstAccountNotice} created=${created} />
    <p class="actions"><button class="main" onClick=${onClose}>Done</button></p>
  <//>`;
}

/** `rows` are strings of modules, in which "1" is dark. */
function QrCode({ rows }) {
  const size = rows.length + 2 * QUIET_ZONE;
  const runs = rows.flatMap((row, y) => [...row.matchAll(/1+/g)].map(({ 0: run, index: x }) => `M${x} ${y}h${run.length}v1H${x}z`));
  return html`<svg class="qr" viewBox="${-QUIET_ZONE} ${-QUIET_ZONE} ${size} ${size}" shape-rendering="crispEdges" role="img" aria-label="QR code of the link">
    <path d=${runs.join("")} />
  </svg>`;
}

const Invitation = ({ name, created, onClose }) => html`<${Modal} title="Invitation for ${name}" onClose=${onClose}>
  <p>Scan the code or open the link on the device. It works once, until ${formatDate(created.expires)}, and signs in whoever opens it first.</p>
  ${isLoopback(created.link) && html`<p class="problem" role="alert">This link works only on this machine, not on a phone.</p>`}
  <${QrCode} rows=${created.qr} />
  <${Copyable} text=${created.link} subject="the link" />
  <${FirstAccountNotice} created=${created} />
  <p class="actions"><button class="main" onClick=${onClose}>Done</button></p>
<//>`;

/** Form for a sign-in link to a new account whose name is not in `taken`, or to a new key of the account `parent`. */
export function InviteForm({ parent, taken, show }) {
  const submit = async (form) => {
    const name = newName(parent, form);
    const created = await changeKeys("POST", `${name}/invite`, { url: form.get("url") ?? PAGE_URL });
    show(html`<${Invitation} name=${name} created=${created} onClose=${() => show(null)} />`);
  };
  return html`<${FormDialog} title=${parent ? `Sign in a device as ${parent.name}` : "Invite a person"} verb="Create link" onSubmit=${submit} onClose=${() => show(null)}>
    <${NameField} parent=${parent} taken=${taken} />
    ${isLoopback(PAGE_URL) && html`<${Field} label="Address of this page" hint="This one works only on this machine. For another device, enter the address at which the node is shared.">
      <input name="url" type="url" required defaultValue=${PAGE_URL} />
    <//>`}
  <//>`;
}

/** Status dot, name and badges of an account or key. */
export function KeyTitle({ title, status: { expired, suspended, invited }, badge }) {
  return html`<strong><${StatusDot} state=${expired ? "bad" : suspended ? "warn" : invited ? "" : "good"} />${title}</strong>
    ${[expired && "expired", suspended && "suspended", invited && "invited", badge].filter(Boolean).map((it) => html` <span class="badge">${it}</span>`)}`;
}

/** Formats pairs of label and value on one line, without those that have no value. */
export const formatFacts = (facts) => facts.filter(([, value]) => value).map(([label, value]) => `${label}: ${value}`).join(" \u00b7 ");

function KeyRow({ parent, status, show }) {
  const { label, limits, invited, suspended, tokens_today: spent } = status;
  const { isOwner, isSignedIn, keyLabel, mayManageKeys } = account.get();
  const name = `${parent.name}:${label}`;
  const isInUse = !isOwner && isSignedIn && label === keyLabel;
  const facts = [
    ["Tokens today", [spent, limits.tokens_per_day].filter((it) => it != null).map((it) => it.toLocaleString()).join(" of ")],
    ...describeLimits(limits).filter(([title]) => title !== "Models" || limits.models.length > 0),
  ];
  const rotate = async () => {
    const request = () => changeKeys("POST", `${name}/rotate`, {});
    const created = await (isInUse ? rotateCredential(request) : request());
    show(html`<${Secret} name=${name} created=${created} onClose=${() => show(null)} />`);
  };
  const revoke = () => changeKeys("DELETE", name).then(({ pending_replicas: pending }) => {
    if (isInUse) return signOut();
    if (!pending) return;
    show(html`<${Modal} title="${name} is revoked on this replica" onClose=${() => show(null)}>
      <p>These have not confirmed it, and accept the key until they reach PostgreSQL or their grace period ends: ${pending.join(", ")}.</p>
      <p class="actions"><button class="main" onClick=${() => show(null)}>Done</button></p>
    <//>`);
  });
  return html`<li class="row key">
    <div><${KeyTitle} title=${label} status=${status} badge=${isInUse && "this browser"} /><p class="quiet">${formatFacts(facts)}</p></div>
    ${(isOwner || mayManageKeys) && html`<div class="actions">
      ${isOwner && suspended && html`<${ActionButton} verb="Reactivate" subject=${name} action=${() => changeKeys("POST", `${name}/confirm`)} />`}
      ${isOwner && html`<button aria-label="Edit ${name}" onClick=${() => show(html`<${KeyForm} existing=${{ name, limits }} parent=${parent} show=${show} />`)}>Edit</button>`}
      ${!invited && html`<${ConfirmButton} verb="Rotate" subject=${name} action=${rotate}>
        The key gets a new secret, and the old one stops working at once. No data is lost.${isInUse && " This browser stays signed in."}
      <//>`}
      <${ConfirmButton} verb="Revoke" subject=${name} action=${revoke}>
        ${invited ? "Its link stops working." : "Clients that use this key are rejected at once."} No data is deleted.${isInUse && " This browser is signed out, and needs another key or invitation."}
      <//>
    </div>`}
  </li>`;
}

/** The keys of the account `parent`, with the actions that the user may take. */
export const KeyList = ({ parent, show }) => html`<ul class="keys" aria-label="Keys of ${parent.name}">
  ${parent.keys.map((it) => html`<${KeyRow} key=${it.label} parent=${parent} status=${it} show=${show} />`)}
</ul>`;
