// Health view: status, problems and remedies.
import { html } from "./preact.js";
import { Finding } from "./findings.js";
import { useNode } from "./node.js";
import { Dot, Facts, size, span } from "./words.js";

export const COLOURS = { healthy: "good", degraded: "warn", unhealthy: "bad" };

/** Returns the current problems as pairs of reason and remedy. */
function problems(health, status) {
  const found = [];
  const reason = health.reason ?? health.error;
  if (reason) found.push([reason, "Run bizra doctor to find the cause, or see the node's log."]);
  if (!health.inference_ready) {
    found.push(["No model is available.", html`<a href="#models">Pull one</a>, or start a model server such as Ollama.`]);
  }
  for (const [name, { state, last_failure: failure }] of Object.entries(status?.supervision ?? {})) {
    if (state === "running") continue;
    found.push([`${name} is ${state}${failure ? `: ${failure.reason}` : ""}.`, "It is restarted automatically. If the problem persists, run bizra doctor."]);
  }
  return found;
}

export function Health({ health, findings }) {
  const { data: status } = useNode("/api/v1/status", 5, "actors");
  const found = health ? problems(health, status) : [];
  return html`<section>
    <h1><${Dot} state=${COLOURS[health?.status] ?? ""} />${{ healthy: findings.length ? "Healthy, with alerts" : "Healthy", degraded: "Degraded", unhealthy: "Unhealthy" }[health?.status]}</h1>
    <ul>${found.map(([reason, remedy]) => html`<li class="row"><div><strong>${reason}</strong><p>${remedy}</p></div></li>`)}${findings.map(Finding)}</ul>
    ${status && html`<${Facts} of=${[
      ["Version", status.version],
      ["Uptime", span(status.uptime_seconds)],
      ["Requests served", status.requests_served.toLocaleString()],
      ["Free disk space", status.data_dir_free_bytes != null && size(status.data_dir_free_bytes)],
      ["Node id", html`<code>${status.node_id}</code>`],
      ["Constitution", status.constitution_version],
    ]} />`}
    <p class="quiet"><a href="/docs">API reference</a></p>
  </section>`;
}
