// Health view: status, problems and remedies.
import { html } from "./preact.js";
import { Alert } from "./findings.js";
import { usePolling } from "./node.js";
import { StatusDot, DefinitionList, formatBytes, formatDuration } from "./words.js";

export const COLOURS = { healthy: "good", degraded: "warn", unhealthy: "bad" };

/** Returns the current problems as pairs of reason and remedy. */
function listProblems(health, status) {
  const problems = [];
  const reason = health.reason ?? health.error;
  if (reason) problems.push([reason, "Run bizra doctor to find the cause, or see the node's log."]);
  if (!health.inference_ready) {
    problems.push(["No model is available.", html`<a href="#models">Pull one</a>, or start a model server such as Ollama.`]);
  }
  for (const [name, { state, last_failure: failure }] of Object.entries(status?.supervision ?? {})) {
    if (state === "running") continue;
    problems.push([`${name} is ${state}${failure ? `: ${failure.reason}` : ""}.`, "It is restarted automatically. If the problem persists, run bizra doctor."]);
  }
  return problems;
}

export function Health({ health, findings }) {
  const { data: status } = usePolling("/api/v1/status", 5, "actors");
  const found = health ? listProblems(health, status) : [];
  return html`<section>
    <h1><${StatusDot} state=${COLOURS[health?.status] ?? ""} />${{ healthy: findings.length ? "Healthy, with alerts" : "Healthy", degraded: "Degraded", unhealthy: "Unhealthy" }[health?.status]}</h1>
    <ul>${found.map(([reason, remedy]) => html`<li class="row"><div><strong>${reason}</strong><p>${remedy}</p></div></li>`)}${findings.map(Alert)}</ul>
    ${status && html`<${DefinitionList} of=${[
      ["Version", status.version],
      ["Uptime", formatDuration(status.uptime_seconds)],
      ["Requests served", status.requests_served.toLocaleString()],
      ["Free disk space", status.data_dir_free_bytes == null ? null : formatBytes(status.data_dir_free_bytes)],
      ["Node id", html`<code>${status.node_id}</code>`],
      ["Constitution", status.constitution_version],
    ]} />`}
    <p class="quiet"><a href="docs">API reference</a></p>
  </section>`;
}
