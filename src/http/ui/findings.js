// Findings (anomaly alerts), each with the samples that triggered it.
import { html } from "./preact.js";
import { account, useNode } from "./node.js";
import { Dot, clock } from "./words.js";

const COLOURS = { notice: "", warning: "warn", critical: "bad" };

/** Returns the findings that are neither resolved nor silenced. */
export function useFindings() {
  const { data } = useNode(account.use()?.isOwner ? "/api/v1/findings" : null, 10, "findings");
  return data?.findings.filter((it) => it.resolved_ms == null && !it.silenced) ?? [];
}

function Readings({ evidence, rule }) {
  const most = Math.max(...evidence.map((it) => it.value), 1e-9);
  const bars = evidence.map(({ value }, at) => `M${8 * at + 4} 40v${-1 - (39 * value) / most}`).join("");
  return html`<svg width="128" height="40" role="img"><title>Recent samples: ${rule}</title><path d=${bars} stroke="currentColor" stroke-width="6" opacity="0.5" /></svg>`;
}

export const Finding = (it) => html`<li class="row" key=${it.id}>
  <div>
    <strong><${Dot} state=${COLOURS[it.severity]} />${it.summary}</strong>
    <p>${it.remedy} ${it.link !== "/#health" && html`<a href=${it.link}>View</a>`}</p>
    <p class="quiet">Alert ${it.id}, ${it.severity}, since ${clock(it.since_ms)}. Possible benign cause: ${it.innocent}</p>
  </div>
  <${Readings} ...${it} />
</li>`;
