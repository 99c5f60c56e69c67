// Usage view: tokens and cost by day, account and model. An API key sees only its own, with its budget and limits.
import { html, useState } from "./preact.js";
import { ActionButton } from "./controls.js";
import { account, sendInteractive, usePolling } from "./node.js";
import { DefinitionList, ErrorMessage, download, formatDuration, formatUsd } from "./words.js";

const DAY_MS = 86_400_000;

/** Maximum number of rows of a ranking. */
const ROWS_MAX = 20;

const formatCount = (number) => number.toLocaleString();
const compact = new Intl.NumberFormat(undefined, { notation: "compact", maximumSignificantDigits: 3 }).format;
const tokens = (usage) => usage.input_tokens + usage.output_tokens;

/** The quantities that the charts can show. `parts` are the counters that a bar is made of, by CSS class. */
const MEASURES = {
  tokens: { title: "Tokens", of: tokens, format: (count) => `${formatCount(count)} tokens`, parts: { input: "input_tokens", output: "output_tokens" } },
  cost: { title: "Cost", of: (usage) => usage.cost_nanousd, format: (nano) => formatUsd(nano / 1e9), parts: { output: "cost_nanousd" } },
};

/** Adds up usage counters. */
function total(rows) {
  const sum = (name) => [name, rows.reduce((all, it) => all + (it[name] ?? 0), 0)];
  return Object.fromEntries(["requests", "input_tokens", "cached_tokens", "output_tokens", "cost_nanousd", "unpriced_requests"].map(sum));
}

/** Formats a ledger account, such as `key:alice`, for display. `key:alice/phone` is the same account. */
export function accountName(name) {
  const [, kind, rest] = name.match(/^(?:(\w+):)?(.*)$/s);
  if (!kind) return name === "anonymous" ? "guest" : name;
  if (kind === "key") return `key ${rest.split("/")[0]}`;
  return `${kind} ${/^[0-9a-f]{32}$/.test(rest) ? rest.slice(0, 8) : rest}`;
}

/** Describes the budgets in money of a key or a provider; empty if it has none. */
export const describeUsdLimits = (limits) => ["day", "month"].filter((it) => limits[`usd_per_${it}`] != null).map((it) => `${formatUsd(limits[`usd_per_${it}`])} per ${it}`).join(", ");

/** Returns the limits of a key, apart from its budget, as pairs of label and value; null where it has none. */
export const describeLimits = (limits) => [
  ["Models", limits.models.join(", ") || "all"],
  ["Cloud budget", describeUsdLimits(limits) || null],
  ["Per conversation", [limits.tokens_per_conversation != null && `${formatCount(limits.tokens_per_conversation)} tokens`, limits.usd_per_conversation != null && formatUsd(limits.usd_per_conversation)].filter(Boolean).join(", ") || null],
  ["In a loop", limits.on_loop?.replace("_", " ")],
  ["Rate limit", limits.requests_per_minute && `${formatCount(limits.requests_per_minute)} per minute`],
  ["Valid until", limits.expires && new Date(limits.expires).toLocaleString([], { dateStyle: "medium", timeStyle: "short" })],
  ["Fallback model", limits.fallback_model],
  ["Priority", limits.priority],
  ["External backends", limits.never_external ? "never" : null],
  ["Allowed members", limits.allowed_members && (limits.allowed_members.length || "none")],
  ["Needs no secret from", limits.networks?.join(", ") || null],
];

/** Tokens that a key has used today, and the rest of its budget. */
export function Budget({ apiKey: { name, tokens_today: spent, limits: { tokens_per_day: budget } } }) {
  if (budget == null) return html`<div class="budget"><p>${formatCount(spent)} tokens today</p><p class="quiet">No budget limit</p></div>`;
  const share = spent >= budget ? 1 : spent / budget;
  return html`<div class="budget">
    <p>${share < 1 ? `${formatCount(budget - spent)} tokens left today` : "Budget spent"}</p>
    <div class="bar ${share === 1 ? "bad" : share >= 0.9 ? "warn" : ""}" role="meter" aria-label="Budget used by ${name}" aria-valuenow=${Math.round(100 * share)}>
      <span style=${{ width: `${100 * share}%` }} />
    </div>
    <p class="quiet">${formatCount(spent)} of ${formatCount(budget)} used</p>
  </div>`;
}

/** A budget in money, and how much of it is spent. */
export function MoneyBudget({ budget: { scope, period, limit_nanousd: limit, spent_nanousd: spent } }) {
  const share = spent >= limit ? 1 : spent / limit;
  const name = `${scope === "node" ? "Whole node" : accountName(scope)}${scope.includes("/") ? `:${scope.split("/")[1]}` : ""}, ${period === "day" ? "today" : "this month"}`;
  return html`<div class="budget">
    <p>${name}</p>
    <div class="bar ${share === 1 ? "bad" : share >= 0.8 ? "warn" : ""}" role="meter" aria-label=${name} aria-valuenow=${Math.round(100 * share)}>
      <span style=${{ width: `${100 * share}%` }} />
    </div>
    <p class=${share >= 0.8 ? "problem" : "quiet"}>${formatUsd(spent / 1e9)} of ${formatUsd(limit / 1e9)} spent</p>
  </div>`;
}

/** The parts of a bar, along `dimension`. A full bar is `max` of the `measure`. */
const segments = (usage, measure, max, dimension) => Object.entries(measure.parts).map(([part, counter]) => html`
  <span class=${part} style=${{ [dimension]: `${100 * usage[counter] / (max || 1)}%` }} />`);

/** Column chart of the `measure` on each of the last `days` days. */
function DailyChart({ daily, days, measure }) {
  const [hovered, setHovered] = useState(null);
  const date = (daysAgo) => new Date(Date.now() - daysAgo * DAY_MS).toLocaleDateString([], { month: "short", day: "numeric", timeZone: "UTC" });
  const columns = Array.from({ length: days }, (_, index) => days - 1 - index)
    .map((daysAgo) => ({ daysAgo, ...total(daily.filter((it) => it.days_ago === daysAgo)) }));
  const peak = columns.reduce((max, it) => (measure.of(it) >= measure.of(max) ? it : max));
  const shown = columns.find((it) => it.daysAgo === hovered) ?? peak;
  const describe = (it) => `${date(it.daysAgo)}: ${measure.format(measure.of(it))}`;
  return html`<figure class="daily">
    <figcaption>
      <h2>${measure.title} per day</h2>
      ${measure.parts.input && html`<span class="quiet"><span class="swatch input" />Input <span class="swatch output" />Output</span>`}
    </figcaption>
    <p class="quiet">${shown === peak && "Peak on "}${describe(shown)}</p>
    <div class="plot" role="img" aria-label=${columns.filter(measure.of).map(describe).join("; ")} onMouseLeave=${() => setHovered(null)}>
      ${columns.map((it) => html`<div onMouseEnter=${() => setHovered(it.daysAgo)}>${segments(it, measure, measure.of(peak), "height")}</div>`)}
    </div>
    <p class="axis quiet"><span>${date(days - 1)}</span><span>Today (UTC)</span></p>
  </figure>`;
}

/** Bar chart of the usage `rows`, grouped by the label that `labelOf` returns, largest first. */
function Ranking({ title, rows, labelOf, measure }) {
  const groups = [...Map.groupBy(rows, labelOf)].map(([label, group]) => ({ label, ...total(group) })).sort((a, b) => measure.of(b) - measure.of(a));
  return html`<div class="ranking">
    <h2>${title}</h2>
    <ul aria-label=${title}>${groups.slice(0, ROWS_MAX).map((it) => html`<li key=${it.label}>
      <span>${it.label}</span>
      <span class="quiet">${measure.format(measure.of(it))}, ${formatCount(it.requests)} ${it.requests === 1 ? "request" : "requests"}${it.unpriced_requests > 0 && `, ${formatCount(it.unpriced_requests)} of unknown cost`}</span>
      <div class="bar">${segments(it, measure, measure.of(groups[0]), "width")}</div>
    </li>`)}</ul>
    ${groups.length > ROWS_MAX && html`<p class="quiet">And ${groups.length - ROWS_MAX} more that used less.</p>`}
  </div>`;
}

function Totals({ usage }) {
  const figures = [["Requests", usage.requests], ["Input tokens", usage.input_tokens], ["Cached input", usage.cached_tokens], ["Output tokens", usage.output_tokens]];
  return html`<dl class="tiles">${figures.map(([name, value]) => html`<div><dt>${name}</dt><dd title=${formatCount(value)}>${compact(value)}</dd></div>`)}
    ${usage.cost_nanousd > 0 && html`<div><dt>Cost</dt><dd>${MEASURES.cost.format(usage.cost_nanousd)}</dd></div>`}
  </dl>`;
}

/** Budget and limits of the signed-in account. */
function OwnKey() {
  const { data: key } = usePolling("/api/v1/key", 5);
  const reset = key?.limits.tokens_per_day == null ? null : `in ${formatDuration((DAY_MS - Date.now() % DAY_MS) / 1000)}, at midnight UTC`;
  return key && html`<div class="card"><${Budget} apiKey=${key} /><${DefinitionList} of=${[["Budget resets", reset], ...describeLimits(key.limits)]} /></div>`;
}

/** Tokens that this node and each member have served for each other. */
function Balances() {
  const members = usePolling("/api/v1/pool/balance", 10).data?.members;
  return members?.length > 0 && html`<h2>Between members, all time</h2>
    <table class="balances">
      <thead><tr><th scope="col">Member</th>${["Tokens it served", "Tokens it used", "Not signed yet"].map((name) => html`<th scope="col" class="number">${name}</th>`)}</tr></thead>
      <tbody>${members.map((it) => html`<tr><td>${it.name}</td>${[it.tokens_served_by_member, it.tokens_served_to_member, it.unsigned].map((cell) => html`<td class="number">${formatCount(cell)}</td>`)}</tr>`)}</tbody>
    </table>`;
}

export function Usage() {
  const { isOwner } = account.get();
  const [days, setDays] = useState(30);
  const { data, error } = usePolling(`/api/v1/${isOwner ? "" : "key/"}usage?days=${days}`, 5);
  const [chosen, setChosen] = useState(null);
  const hasCost = data?.usage.some((it) => it.cost_nanousd > 0);
  const shown = hasCost ? chosen ?? "cost" : "tokens";
  const measure = MEASURES[shown];
  const exportCsv = async () => download("usage.csv", "text/csv", await (await sendInteractive("GET", `/api/v1/usage/csv?days=${days}`)).blob());
  const modelOf = (it) => (it.machine === "local" ? it.model : `${it.model} on ${accountName(it.machine)}`);
  return html`<section>
    <div class="heading">
      <h1>Usage</h1>
      <div class="actions">
        ${hasCost && html`<select aria-label="Measure" value=${shown} onChange=${(event) => setChosen(event.target.value)}>
          ${Object.entries(MEASURES).map(([name, it]) => html`<option value=${name}>${it.title}</option>`)}
        </select>`}
        <select aria-label="Period" value=${days} onChange=${(event) => setDays(Number(event.target.value))}>
          ${[7, 30, 90].map((it) => html`<option value=${it}>Last ${it} days</option>`)}
        </select>
        ${isOwner && html`<${ActionButton} verb="Export CSV" action=${exportCsv} />`}
      </div>
    </div>
    ${isOwner ? html`<p>To limit a person or program, give it an <a href="#keys">API key</a> with a budget.</p>` : html`<${OwnKey} />`}
    <${ErrorMessage} error=${error} />
    ${data?.budgets.length > 0 && html`<div class="rankings">${data.budgets.map((it) => html`<${MoneyBudget} budget=${it} />`)}</div>`}
    ${data?.usage.length === 0 && html`<p class="placeholder">No requests in this period.</p>`}
    ${data?.usage.length > 0 && html`
      <${Totals} usage=${total(data.usage)} />
      <${DailyChart} daily=${data.daily} days=${days} measure=${measure} />
      <div class="rankings">
        ${isOwner && html`<${Ranking} title="By account" rows=${data.usage} measure=${measure} labelOf=${(it) => accountName(it.account)} />`}
        <${Ranking} title="By model" rows=${data.usage} measure=${measure} labelOf=${modelOf} />
      </div>`}
    ${isOwner && html`<${Balances} />`}
  </section>`;
}
