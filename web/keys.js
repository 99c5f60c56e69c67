// API keys view: create, change and revoke keys.
import { html, useState } from "./preact.js";
import { ActionButton, Checkbox, Copyable, Field, FormDialog, Modal } from "./controls.js";
import { sendInteractive, refetch, usePolling } from "./node.js";
import { Budget, describeLimits } from "./usage.js";
import { StatusDot, ErrorMessage } from "./words.js";

/** Maximum number of rows; the filter finds the other keys. */
const ROWS_MAX = 100;

/** Number of keys from which the list has a filter. */
const FILTER_MIN = 10;

async function change(method, path, body) {
  const response = await sendInteractive(method, `/api/v1/keys/${path}`, body);
  refetch("keys");
  return response.json();
}

/** Formats a timestamp as the local date of an `<input type="date">`. */
function localDate(timestamp) {
  const date = new Date(timestamp);
  return new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 10);
}

const toggled = (list, item) => (list.includes(item) ? list.filter((it) => it !== item) : [...list, item]);

/** Form for a new key, or for the limits of the key `existing`. */
function KeyForm({ existing, onCreated, onClose }) {
  const limits = existing?.limits ?? { models: [] };
  const [models, setModels] = useState(limits.models);
  const [members, setMembers] = useState(limits.allowed_members ?? null);
  const available = usePolling("/api/v1/inference/models", 60).data?.models.map((it) => it.name) ?? [];
  const peers = usePolling("/api/v1/federation/peers", 60).data?.peers ?? [];
  // A key may name models and members that are gone, or not here yet.
  const modelNames = [...new Set([...limits.models, limits.fallback_model, ...available])].filter(Boolean);
  const listedId = (peer) => (limits.allowed_members?.includes(peer.peer_id) ? peer.peer_id : peer.node_id);
  const memberNames = new Map([...(limits.allowed_members ?? []).map((id) => [id, id]), ...peers.map((it) => [listedId(it), it.name])]);
  const [fallback, setFallback] = useState(limits.fallback_model ?? "");
  const expiryDate = limits.expires ? localDate(limits.expires) : "";

  const submit = async (form) => {
    const number = (name) => (form.get(name) === "" ? null : Number(form.get(name)));
    const date = form.get("expires");
    // The API replaces all limits, so those that this form lacks are sent back unchanged.
    const next = {
      ...limits,
      models,
      tokens_per_day: number("tokens_per_day"),
      requests_per_minute: number("requests_per_minute"),
      priority: number("priority"),
      fallback_model: fallback || null,
      allowed_members: members,
      never_external: form.has("never_external"),
      memory: form.has("memory"),
      preferences: form.has("preferences"),
    };
    if (date !== expiryDate) next.expires = date ? new Date(`${date}T23:59:59`).toISOString() : null;
    if (existing) await change("POST", `${existing.name}/limits`, next).then(onClose);
    else onCreated(await change("POST", form.get("name"), next));
  };
  return html`<${FormDialog} title=${existing ? `Limits of ${existing.name}` : "New API key"} verb=${existing ? "Save" : "Create"} onSubmit=${submit} onClose=${onClose}>
    ${!existing && html`<${Field} label="Name" hint="The person or program that uses it. Letters, digits, - and _ only.">
      <input name="name" required pattern="[A-Za-z0-9_\\-]+" maxlength="64" title="Letters, digits, - and _ only" autocomplete="off" autocapitalize="none" />
    <//>`}
    <div class="fields">
      <${Field} label="Budget" hint="Tokens per day (UTC)">
        <input name="tokens_per_day" type="number" min="0" max="1000000000000" placeholder="No limit" defaultValue=${limits.tokens_per_day ?? ""} />
      <//>
      <${Field} label="Rate limit" hint="Requests per minute">
        <input name="requests_per_minute" type="number" min="1" max="1000000" placeholder="No limit" defaultValue=${limits.requests_per_minute ?? ""} />
      <//>
      <${Field} label="Last valid day" hint="Empty: never expires">
        <input name="expires" type="date" min=${existing ? null : localDate(Date.now())} max="9998-12-31" defaultValue=${expiryDate} />
      <//>
    </div>
    <fieldset>
      <legend>Models</legend>
      <small>${models.length ? "The key can use only the selected models." : "None is selected, so the key can use every model."}</small>
      <div class="choices">${modelNames.map((name) => html`<${Checkbox} key=${name} checked=${models.includes(name)} onChange=${() => setModels(toggled(models, name))}>
        ${name}${models[0] === name && html` <span class="badge">default</span>`}
      <//>`)}</div>
    </fieldset>
    <details>
      <summary>More options</summary>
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
      <${Checkbox} name="preferences" defaultChecked=${limits.preferences}>Apply its preferences to every chat<//>
      <${Checkbox} name="never_external" defaultChecked=${limits.never_external}>Never send its prompts to an external backend, such as a cloud provider<//>
      <${Checkbox} checked=${members !== null} onChange=${() => setMembers(members ? null : [])}>Send its prompts only to selected members of the federation<//>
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

/** Shows the secret of a new key, which the node does not store. */
function Secret({ created: { key, secret }, onClose }) {
  const [client, setClient] = useState(Object.keys(CLIENTS)[0]);
  const isLoopback = /^(localhost|127(\.\d+){3}|\[::1\])$/.test(location.hostname);
  return html`<${Modal} title="API key of ${key.name}" onClose=${onClose}>
    <p>Copy the key now: <strong>it is not shown again</strong>. It also signs its holder in to this page.</p>
    <${Copyable} text=${secret} subject="the key" />
    <${Field} label="Settings for">
      <select onChange=${(event) => setClient(event.target.value)}>${Object.keys(CLIENTS).map((name) => html`<option value=${name}>${name}</option>`)}</select>
    <//>
    <${Copyable} text=${CLIENTS[client](location.origin, secret)} subject="the settings" />
    ${isLoopback && html`<p class="quiet">This address works only on this machine. Other machines need the address at which the node is shared.</p>`}
    <p class="actions"><button class="main" onClick=${onClose}>Done</button></p>
  <//>`;
}

function Revoke({ apiKey: { name, limits }, onClose }) {
  // Lets the user retry a failed erasure, and erase the answers of a key that has none.
  const ignoreUnknown = (error) => error.code === "KEY_UNKNOWN" || Promise.reject(error);
  const submit = async (form) => {
    await change("DELETE", name).catch(ignoreUnknown);
    if (form.has("erase")) await sendInteractive("POST", "/api/v1/pci/envelopes/erase", { key: name }).catch(ignoreUnknown);
    onClose();
  };
  return html`<${FormDialog} title="Revoke ${name}?" verb="Revoke" isDestructive onSubmit=${submit} onClose=${onClose}>
    ${limits.member
      ? html`<p>The default limits for members then apply to this member again.</p>`
      : html`<p>Clients that use this key are rejected at once, and its documents and preferences are deleted. This cannot be undone.</p>
        <${Checkbox} name="erase">Also erase the envelopes of its answers, and its conversations<//>`}
  <//>`;
}

function KeyRow({ apiKey, onEdit, onRevoke }) {
  const { name, limits, expired, suspended } = apiKey;
  const facts = describeLimits(limits).filter(([, value]) => value).map(([label, value]) => `${label}: ${value}`);
  return html`<li class="row key">
    <div>
      <strong><${StatusDot} state=${expired ? "bad" : suspended ? "warn" : "good"} />${name}</strong>
      ${[expired && "expired", suspended && "suspended", limits.member && "member"].filter(Boolean).map((it) => html` <span class="badge">${it}</span>`)}
      <p class="quiet">${facts.join(" \u00b7 ")}</p>
      ${suspended && html`<p class="quiet">Restored from a backup. Reactivate it unless you revoked it after the backup was made.</p>`}
    </div>
    <${Budget} apiKey=${apiKey} />
    <div class="actions">
      ${suspended && html`<${ActionButton} verb="Reactivate" subject=${name} action=${() => change("POST", `${name}/confirm`)} />`}
      <button aria-label="Edit ${name}" onClick=${onEdit}>Edit</button>
      <button class="danger" aria-label="Revoke ${name}" onClick=${onRevoke}>Revoke</button>
    </div>
  </li>`;
}

export function Keys() {
  const { data, error } = usePolling("/api/v1/keys", 5, "keys");
  const [dialog, open] = useState(null);
  const [filter, setFilter] = useState("");
  const close = () => open(null);
  const showSecret = (created) => open(html`<${Secret} created=${created} onClose=${close} />`);
  const edit = (existing) => open(html`<${KeyForm} existing=${existing} onCreated=${showSecret} onClose=${close} />`);
  const revoke = (key) => open(html`<${Revoke} apiKey=${key} onClose=${close} />`);
  const all = data?.keys ?? [];
  const keys = all.filter((it) => it.name.toLowerCase().includes(filter.trim().toLowerCase())).sort((a, b) => a.name.localeCompare(b.name));
  return html`<section>
    <div class="heading"><h1>API keys</h1><button class="main" onClick=${() => edit(null)}>Create a key</button></div>
    <p>Give each person or program its own key instead of the node's token. A key sees only its own data.</p>
    <${ErrorMessage} error=${error} />
    ${(all.length >= FILTER_MIN || filter) && html`<input type="search" aria-label="Filter by name" placeholder="Filter by name" onInput=${(event) => setFilter(event.target.value)} />`}
    ${data && keys.length === 0 && html`<p class="placeholder">${all.length ? "No key has such a name." : "No API keys yet."}</p>`}
    <ul>${keys.slice(0, ROWS_MAX).map((key) => html`<${KeyRow} key=${key.name} apiKey=${key} onEdit=${() => edit(key)} onRevoke=${() => revoke(key)} />`)}</ul>
    ${keys.length > ROWS_MAX && html`<p class="quiet">And ${keys.length - ROWS_MAX} more. Use the filter to find them.</p>`}
    ${dialog}
  </section>`;
}
