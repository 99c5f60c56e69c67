// How the node is, why, and what to do about it.
import { html } from "./preact.js";
import { Finding } from "./findings.js";
import { useNode } from "./node.js";
import { Dot, Facts, size, span } from "./words.js";

export const COLOURS = { healthy: "good", degraded: "warn", unhealthy: "bad" };

/** What is wrong, each with what helps. */
function problems(health, status) {
  const found = [];
  const reason = health.reason ?? health.error;
  if (reason) found.push([reason, "bizra doctor looks for the cause, and the node's log says more."]);
  if (!health.inference_ready) {
    found.push(["No model would answer.", html`<a href="#models">Fetch one</a>, or start a model server such as Ollama.`]);
  }
  for (const [name, { state, last_failure: failure }] of Object.entries(status?.supervision ?? {})) {
    if (state === "running") continue;
    found.push([`${name} is ${state}${failure ? `: ${failure.reason}` : ""}.`, "It is tried again by itself. If it stays so, bizra doctor looks for the cause."]);
  }
  return found;
}

export function Health({ health, findings }) {
  const { data: status } = useNode("/api/v1/status", 5, "actors");
  const found = health ? problems(health, status) : [];
  return html`<section>
    <h1><${Dot} state=${COLOURS[health?.status] ?? ""} />${{ healthy: findings.length ? "The node serves" : "All is well", degraded: "Something does not work", unhealthy: "The node cannot serve" }[health?.status]}</h1>
    <ul>${found.map(([reason, remedy]) => html`<li class="row"><div><strong>${reason}</strong><p>${remedy}</p></div></li>`)}${findings.map(Finding)}</ul>
    ${status && html`<${Facts} of=${[
      ["Version", status.version],
      ["Up for", span(status.uptime_seconds)],
      ["Requests answered", status.requests_served.toLocaleString()],
      ["Free on the disk", status.data_dir_free_bytes != null && size(status.data_dir_free_bytes)],
      ["Node", html`<code>${status.node_id}</code>`],
      ["Constitution", status.constitution_version],
    ]} />`}
    <p class="quiet"><a href="/docs">The interface for programs</a></p>
  </section>`;
}
