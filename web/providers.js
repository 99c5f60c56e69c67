// Providers view: cloud providers with their budgets, and reloading the configuration.
import { html, useState } from "./preact.js";
import { ActionButton, Checkbox, ConfirmButton, Field, FormDialog, UsdFields } from "./controls.js";
import { refetch, sendInteractive, usePolling } from "./node.js";
import { MoneyBudget, describeUsdLimits } from "./usage.js";
import { DefinitionList, ErrorMessage } from "./words.js";

const KEY_SOURCES = { stored: "stored in node.toml", file: "in a file", caller: "each caller's own", none: "none" };

async function change(method, path, body) {
  const response = await sendInteractive(method, `/api/v1/${path}`, body);
  refetch("models");
  return response.json();
}

const describeTest = ({ key_accepted: isAccepted, models }) => (isAccepted
  ? `It accepts the key, and offers ${models.length} chat ${models.length === 1 ? "model" : "models"}.`
  : "No key was tested.");

function describeReload({ applied, started_backends: started, needs_restart: pending }) {
  const lists = [["Applied", applied], ["Started", started], ["Needs a restart", pending]].filter(([, names]) => names.length > 0);
  return lists.map(([label, names]) => `${label}: ${names.join(", ")}.`).join(" ") || "Reloaded; no setting has changed.";
}

/** Form for a new provider, or for changes to `existing`. */
function ProviderForm({ existing, presets, taken, onSaved, onClose }) {
  const [presetName, setPresetName] = useState(presets[0].name);
  const [forwardsKey, setForwardsKey] = useState(existing?.key === "caller");
  const preset = presets.find((it) => it.name === presetName);
  const needsUrl = !existing && (!preset || preset.url.includes("RESOURCE"));
  const submit = async (form) => {
    const name = existing?.name ?? form.get("name");
    if (!existing && taken.includes(name)) throw new Error(`${name} already exists. Choose another name.`);
    const usd = (field) => (form.get(field) ? Number(form.get(field)) : null);
    const models = form.get("models").split(/[\s,]+/).filter(Boolean);
    const outcome = await change("POST", `providers/${name}`, {
      preset: existing ? null : preset?.name,
      api: form.get("api"),
      url: form.get("url"),
      api_key: form.get("api_key") || null,
      forward_key: forwardsKey,
      models: existing || models.length > 0 ? models : null,
      usd_per_day: usd("usd_per_day"),
      usd_per_month: usd("usd_per_month"),
    });
    onSaved(`Saved ${name}. ${describeTest(outcome)}`);
  };
  return html`<${FormDialog} title=${existing ? `Change ${existing.name}` : "Add a provider"} verb="Test and save" onSubmit=${submit} onClose=${onClose}>
    ${!existing && html`<div class="fields">
      <${Field} label="Provider">
        <select value=${presetName} onChange=${(event) => setPresetName(event.target.value)}>
          ${presets.map((it) => html`<option value=${it.name}>${it.title}</option>`)}<option value="">Another one</option>
        </select>
      <//>
      <${Field} label="Name" hint="NAME/MODEL reaches any of its models.">
        <input key=${presetName} name="name" required pattern="[a-z0-9][a-z0-9\\-]*" maxlength="32" title="Lowercase letters, digits and hyphens" autocomplete="off" defaultValue=${presetName} />
      <//>
    </div>`}
    ${needsUrl && html`<${Field} label="Base URL"><input name="url" type="url" required placeholder=${preset?.url ?? "https://api.example.com/v1"} /><//>`}
    ${!existing && !preset && html`<${Field} label="API"><select name="api"><option value="openai">OpenAI</option><option value="anthropic">Anthropic</option></select><//>`}
    ${!forwardsKey && html`<${Field} label="API key" hint=${existing ? "Leave it empty to keep the key." : "It is stored on the node, and never shown again."}>
      <input name="api_key" type="password" autocomplete="off" required=${existing ? existing.key === "caller" : Boolean(preset)} />
    <//>`}
    <${Checkbox} checked=${forwardsKey} onChange=${() => setForwardsKey(!forwardsKey)}>Store no key; each caller sends its own<//>
    <${Field} label="Models" hint="Names, or prefixes that end in *. Empty: all that it lists.">
      <input name="models" autocomplete="off" defaultValue=${existing?.models.join(", ") ?? ""} />
    <//>
    ${!forwardsKey && html`<div class="fields"><${UsdFields} limits=${existing ?? {}} placeholder=${existing ? "Unchanged" : "No limit"} /></div>`}
  <//>`;
}

export function Providers() {
  const { data, error } = usePolling("/api/v1/providers", 10, "models");
  const budgets = usePolling("/api/v1/usage", 10, "models").data?.budgets ?? [];
  const [form, setForm] = useState(null);
  const [notice, setNotice] = useState(null);
  /** Returns an action that shows what `describe` makes of the response. */
  const report = (request, describe) => async () => {
    setNotice(null);
    setNotice(describe(await request()));
  };
  const saved = (text) => {
    setForm(null);
    setNotice(text);
  };
  return html`<section>
    <div class="heading">
      <h1>Providers</h1>
      <div class="actions">
        <${ActionButton} verb="Reload node.toml" action=${report(() => change("POST", "config/reload"), describeReload)} />
        ${data && html`<button class="main" onClick=${() => setForm({})}>Add a provider</button>`}
      </div>
    </div>
    <p>A cloud provider gets only the requests that name its models, or an alias of them.</p>
    <${ErrorMessage} error=${error} />
    ${notice && html`<p class="notice" role="status">${notice}</p>`}
    ${data?.providers.length === 0 && html`<p class="placeholder">No providers yet.</p>`}
    <ul aria-label="Providers">${data?.providers.map((it) => html`<li class="row account-row" key=${it.api + it.name}>
      <div>
        <strong>${it.name}</strong> <span class="badge">${it.external ? "cloud" : "own server"}</span>
        <${DefinitionList} of=${[["Host", it.host], ["API key", KEY_SOURCES[it.key]], ["Models", it.models.join(", ") || "all that it lists"], ["Budget", describeUsdLimits(it) || null]]} />
      </div>
      ${budgets.filter(({ scope }) => scope === `provider:${it.name}`).map((budget) => html`<${MoneyBudget} budget=${budget} />`)}
      <div class="actions">
        <${ActionButton} verb="Test" subject=${it.name} action=${report(() => change("POST", `providers/${it.name}/test`), (outcome) => `${it.name} is reachable. ${describeTest(outcome)}`)} />
        <button aria-label="Change ${it.name}" onClick=${() => setForm({ existing: it })}>Change</button>
        <${ConfirmButton} verb="Remove" subject=${it.name} action=${report(() => change("DELETE", `providers/${it.name}`), () => `Removed ${it.name}.`)}>
          Its settings and key are removed from node.toml. Running requests finish. The key stays valid until you revoke it at the provider.
        <//>
      </div>
    </li>`)}</ul>
    ${form && html`<${ProviderForm} existing=${form.existing} presets=${data.presets} taken=${data.providers.map((it) => it.name)} onSaved=${saved} onClose=${() => setForm(null)} />`}
  </section>`;
}
