// Findings (anomaly alerts), each with the samples that triggered it.
import { html } from "./preact.js";
import { account, nodeUrl, usePolling } from "./node.js";
import { StatusDot, formatTime } from "./words.js";

const COLOURS = { notice: "", warning: "warn", critical: "bad" };

/** Returns the findings that are neither resolved nor silenced. */
export function useAlerts() {
  const { data } = usePolling(["owner", "guest"].includes(account.use()?.role) ? "/api/v1/findings" : null, 10, "findings");
  return data?.findings.filter((it) => it.resolved_ms == null && !it.silenced) ?? [];
}

function SampleChart({ evidence, rule }) {
  const maxValue = Math.max(...evidence.map((it) => it.value), 1e-9);
  const bars = evidence.map(({ value }, index) => `M${8 * index + 4} 40v${-1 - (39 * value) / maxValue}`).join("");
  return html`<svg width="128" height="40" role="img"><title>Recent samples: ${rule}</title><path d=${bars} stroke="currentColor" stroke-width="6" opacity="0.5" /></svg>`;
}

export const Alert = (it) => html`<li class="row" key=${it.id}>
  <div>
    <strong><${StatusDot} state=${COLOURS[it.severity]} />${it.summary}</strong>
    <p>${it.remedy} ${it.link !== "/#health" && html`<a href=${nodeUrl(it.link)}>View</a>`}</p>
    <p class="quiet">Alert ${it.id}, ${it.severity}, since ${formatTime(it.since_ms)}. Possible benign cause: ${it.benign_cause}</p>
  </div>
  <${SampleChart} ...${it} />
</li>`;
