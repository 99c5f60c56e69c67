// Requests view: what runs and what waits, a timeline of each request, the use of the engines, and conversations.
import { html, useState } from "./preact.js";
import { ActionButton, Field, FormDialog } from "./controls.js";
import { account, refetch, sendInteractive, usePolling } from "./node.js";
import { DefinitionList, ErrorMessage, StatusDot, formatBytes, formatDuration, formatTime, formatUsd } from "./words.js";

/** The phases of a request in their usual order, with their labels. */
const PHASES = {
  queued: "Queued",
  loading: "Loading",
  restoring: "Restoring",
  prefill: "Prefill",
  decoding: "Decoding",
  slow_client: "Slow client",
  node: "In the node",
};

/** Time for which a conversation is marked after it was stuck, in milliseconds. */
const STUCK_FOR_MS = 600_000;

const formatCount = (number) => number.toLocaleString();
const formatMs = (ms) => formatDuration(ms / 1000);
const phaseTimes = ({ times }) => Object.keys(PHASES).map((phase) => [phase, times[`${phase}_ms`]]).filter(([, ms]) => ms > 0);
const totalMs = (record) => phaseTimes(record).reduce((sum, [, ms]) => sum + ms, 0);

async function post(path, body) {
  await sendInteractive("POST", `/api/v1/requests/${path}`, body);
  refetch("requests");
}

/** Bar of the `parts`, which are pairs of a CSS class and a share from 0 to 1. */
const Bar = ({ parts, label }) => html`<span class="bar" role="img" aria-label=${label}>
  ${parts.map(([name, share]) => html`<span class=${name} style=${{ width: `${100 * share}%` }} />`)}
</span>`;

/** Use of the GPU's memory, and of each loaded model's KV cache. */
function Engines() {
  const models = usePolling("/api/v1/inference/models", 2, "models").data?.models.filter((it) => it.engine && it.backend !== "alias") ?? [];
  const gpuTotal = Math.max(0, ...models.map((it) => it.engine.gpu_total_bytes));
  const gpuUsed = models.reduce((sum, it) => sum + it.gpu_bytes, 0);
  const gauge = (title, parts, text) => html`<div class="budget" key=${title}><p>${title}</p><${Bar} parts=${parts} label=${text} /><p class="quiet">${text}</p></div>`;
  return models.length > 0 && html`<div class="rankings">
    ${gpuTotal > 0 && gauge("GPU memory", [["", gpuUsed / gpuTotal]], `About ${formatBytes(gpuUsed)} of ${formatBytes(gpuTotal)}`)}
    ${models.map(({ name, engine: { running, slots, kv_running_tokens: used, kv_idle_tokens: idle, kv_capacity_tokens: total } }) => gauge(
      `KV cache of ${name}`,
      [["", used / total], ["input", idle / total]],
      `${formatCount(used)} in use and ${formatCount(idle)} idle of ${formatCount(total)} tokens, ${running} of ${slots} slots`,
    ))}
  </div>`;
}

function describeState({ state, phase, waiting_for: waitingFor, error_class: errorClass }) {
  if (state === "running") return ["", waitingFor ? waitingFor[0].toUpperCase() + waitingFor.slice(1) : PHASES[phase]];
  return { ok: ["good", "Answered"], cancelled: ["warn", "Cancelled"], failed: ["bad", `Failed (${errorClass?.replaceAll("_", " ")})`] }[state];
}

function Details({ record: it }) {
  const cached = it.cached_tokens == null ? "" : ` (${formatCount(it.cached_tokens)} cached)`;
  const speed = it.tokens_per_second == null ? "" : ` at ${it.tokens_per_second.toFixed(1)} tokens/s`;
  return html`<${DefinitionList} of=${[
    ["Request", html`<code>${it.id}</code> (${it.kind})`],
    ["Conversation", it.conversation && html`<a href="#requests/${it.conversation}"><code>${it.conversation}</code></a>`],
    ["Requested as", it.requested_model],
    ["Error", it.error],
    ...it.attempts.map(({ backend, model, outcome, error }) => ["Attempt", [[backend, model].filter(Boolean).join(", "), outcome, error].filter(Boolean).join(": ")]),
    ["Tokens", `${formatCount(it.prompt_tokens)} in${cached}, ${formatCount(it.completion_tokens)} out${speed}`],
    ["Cost", it.cost_nanousd == null ? null : formatUsd(it.cost_nanousd / 1e9)],
    ["Redacted secrets", it.redactions || null],
    ...phaseTimes(it).filter(([, ms]) => ms >= 0.5).map(([phase, ms]) => [html`<span class="swatch phase-${phase}" />${PHASES[phase]}`, formatMs(ms)]),
    ["Proof", it.envelope_id && html`<code>${it.envelope_id}</code>`],
  ]} />`;
}

/** One request. A full timeline is `scaleMs` long. */
function Request({ record, scaleMs }) {
  const [state, label] = describeState(record);
  const timeline = phaseTimes(record).filter(([, ms]) => ms >= 0.5).map(([phase, ms]) => `${PHASES[phase]} ${formatMs(ms)}`).join(", ");
  // The owner may see several accounts that use one id.
  const cancel = () => post(`${record.id}/cancel?${new URLSearchParams({ account: record.account })}`, {});
  return html`<li class="request">
    <details>
      <summary>
        <span class="who"><strong>${record.account}</strong> <span class="quiet">${[record.model, record.client, formatTime(record.started_ms)].filter(Boolean).join(", ")}</span></span>
        <span><${StatusDot} state=${state} />${label}</span>
        <${Bar} parts=${phaseTimes(record).map(([phase, ms]) => [`phase-${phase}`, ms / scaleMs])} label=${timeline || "No time"} />
        <span class="number">${formatMs(totalMs(record))}</span>
        ${record.repetition && html`<span class="note problem">Stuck: ${record.repetition}</span>`}
        ${record.cache_miss && html`<span class="note quiet">Cache miss: ${record.cache_miss}</span>`}
      </summary>
      <${Details} record=${record} />
    </details>
    ${record.state === "running" && html`<div class="actions"><${ActionButton} verb="Cancel" subject="the request of ${record.account}" action=${cancel} /></div>`}
  </li>`;
}

function RequestList({ title, records, placeholder }) {
  const scaleMs = Math.max(1, ...records.map(totalMs));
  // The choices of one request have the same id.
  const keyed = records.map((it, index) => [`${it.id}/${it.started_ms}/${records.slice(index).filter(({ id }) => id === it.id).length}`, it]);
  return html`<h2>${title}</h2>
    ${records.length === 0 && html`<p class="quiet">${placeholder}</p>`}
    <ul aria-label=${title}>${keyed.map(([key, it]) => html`<${Request} key=${key} record=${it} scaleMs=${scaleMs} />`)}</ul>`;
}

function LimitDialog({ conversation, close }) {
  const submit = (form) => {
    const number = (name) => (form.get(name) === "" ? null : Number(form.get(name)));
    return post(`conversations/${conversation.id}/change`, { tokens_max: number("tokens"), usd_max: number("usd") }).then(close);
  };
  return html`<${FormDialog} title="Limit this conversation" verb="Save" onSubmit=${submit} onClose=${close}>
    <p class="quiet">Counted from its start. The turn that reaches a limit is the last.</p>
    <div class="fields">
      <${Field} label="Tokens"><input name="tokens" type="number" min="0" max="1000000000000" placeholder="No limit" defaultValue=${conversation.tokens_max ?? ""} /><//>
      <${Field} label="Dollars"><input name="usd" type="number" min="0" max="1000000" step="any" placeholder="No limit" defaultValue=${conversation.usd_max ?? ""} /><//>
    </div>
  <//>`;
}

function Conversation({ conversation: it }) {
  const [isLimiting, setLimiting] = useState(false);
  const facts = [
    `${formatCount(it.turns)} ${it.turns === 1 ? "turn" : "turns"}`,
    `${formatCount(it.prompt_tokens + it.completion_tokens)}${it.tokens_max == null ? "" : ` of ${formatCount(it.tokens_max)}`} tokens`,
    it.cached_tokens != null && `${Math.floor(100 * it.cached_tokens / (it.prompt_tokens || 1))} % of the input cached`,
    (it.cost_nanousd > 0 || it.usd_max != null) && `${formatUsd(it.cost_nanousd / 1e9)}${it.usd_max == null ? "" : ` of ${formatUsd(it.usd_max)}`}`,
    `last at ${formatTime(it.updated_ms)}`,
  ];
  const subject = `conversation ${it.id}`;
  return html`<li class="row">
    <div>
      <strong>${it.account}</strong> <a href="#requests/${it.id}"><code>${it.id}</code></a> <span class="quiet">${[it.model, it.client].filter(Boolean).join(", ")}</span>
      ${it.is_stopped && html` <span class="badge">stopped</span>`}
      <p class="quiet">${facts.filter(Boolean).join(", ")}</p>
      ${it.repetition && html`<p class=${Date.now() - it.repetition_ms < STUCK_FOR_MS ? "problem" : "quiet"}>Stuck at ${formatTime(it.repetition_ms)}: ${it.repetition}</p>`}
    </div>
    <div class="actions">
      <button aria-label="Limit ${subject}" onClick=${() => setLimiting(true)}>Limit</button>
      <${ActionButton} verb=${it.is_stopped ? "Resume" : "Stop"} subject=${subject} action=${() => post(`conversations/${it.id}/change`, { is_stopped: !it.is_stopped })} />
    </div>
    ${isLimiting && html`<${LimitDialog} conversation=${it} close=${() => setLimiting(false)} />`}
  </li>`;
}

/** The view. `item` is the id of a conversation, to show only that one. */
export function Requests({ item }) {
  const [filter, setFilter] = useState({ state: "", id: "", limit: 30 });
  const query = (fields) => new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
  const { data, error } = usePolling(`/api/v1/requests?${query({ ...filter, conversation: item })}`, 1, "requests");
  const conversations = usePolling(`/api/v1/requests/conversations?${query({ conversation: item, limit: 10 })}`, 2, "requests").data?.conversations ?? [];
  return html`<section>
    <div class="heading">
      <h1>Requests</h1>
      ${item && html`<a href="#requests">Show all conversations</a>`}
    </div>
    <${ErrorMessage} error=${error} />
    ${account.get().isOwner && html`<${Engines} />`}
    <div class="toolbar">
      <input type="search" aria-label="Request id" placeholder="Request id" onInput=${(event) => setFilter({ ...filter, id: event.target.value.trim() })} />
      <select aria-label="State" onChange=${(event) => setFilter({ ...filter, state: event.target.value })}>
        ${[["", "All states"], ["failed", "Failed"], ["cancelled", "Cancelled"], ["ok", "Answered"]].map(([value, name]) => html`<option value=${value}>${name}</option>`)}
      </select>
    </div>
    <p class="legend quiet">${Object.entries(PHASES).map(([phase, name]) => html`<span><span class="swatch phase-${phase}" />${name}</span>`)}</p>
    ${data && !filter.state && html`<${RequestList} title="Running and waiting" records=${data.running} placeholder="Nothing is running." />`}
    ${conversations.length > 0 && !filter.state && !filter.id && html`<h2>Conversations</h2>
      <ul aria-label="Conversations">${conversations.map((it) => html`<${Conversation} key=${it.id} conversation=${it} />`)}</ul>`}
    ${data && html`<${RequestList} title="Ended" records=${data.ended} placeholder="No such requests." />`}
    ${data?.next && filter.limit < 1000 && html`<p><button onClick=${() => setFilter({ ...filter, limit: Math.min(1000, 3 * filter.limit) })}>Show more</button></p>`}
  </section>`;
}
