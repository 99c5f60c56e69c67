// Live view of the supervision tree, with fault injection.
import { Component, html, useEffect, useRef, useState } from "./preact.js";
import { sendInteractive, subscribe, createStore, usePolling } from "./node.js";
import { StatusDot, DefinitionList, ErrorMessage, formatTime, formatDuration } from "./words.js";

/** Actor events since the page was opened, newest first. */
const actorEvents = createStore([]);
const EVENTS_MAX = 100;
subscribe((event) => event.topic === "actors" && actorEvents.set([event, ...actorEvents.get()].slice(0, EVENTS_MAX)));

const COLOURS = { running: "good", failed: "bad", stopped: "bad" };

/** Table of an actor's message count and mean handling time, by message kind. */
const MessageStats = ({ kinds }) => html`<table class="handled">
  <thead><tr><th scope="col">Message</th><th scope="col">Handled</th><th scope="col">Mean time</th></tr></thead>
  <tbody>${kinds.map(({ kind, count, seconds }) => html`<tr>
    <td>${kind}</td><td>${count.toLocaleString()}</td><td>${count > 0 && formatLatency(seconds / count)}</td>
  </tr>`)}</tbody>
</table>`;

/** Formats pairs of actor name and call count. */
const formatCalls = (pairs) => pairs.map(([name, count]) => `${name} (${count})`).join(", ");

/** Details of an actor, with the fault injection button. */
function Details({ actor, isEngine, waitsFor }) {
  const [error, setError] = useState(null);
  const path = `/api/v1/actors/${encodeURIComponent(actor.name)}/stop`;
  const injectFault = () => sendInteractive("POST", path, {}).then(() => setError(null), setError);
  const failures = actor.failures.map((it) => html`<span><time>${formatTime(it.at_ms)}</time> ${it.class}: ${it.reason}</span>`);
  return html`
    <${DefinitionList} of=${[
      ["Handling", actor.handling ?? "nothing"],
      ["Waits for", formatCalls(waitsFor)],
      ["Callers waiting", formatCalls(Object.entries(actor.callers))],
      ["Name", isEngine ? actor.name : null],
      ["Process", actor.pid],
      ["Starts", actor.incarnation],
      ["Queue", `${actor.queue_depth} of ${actor.queue_depth_max}`],
      ["Last failures", failures.length ? failures : "none"],
    ]} />
    ${actor.handled.length > 0 && html`<${MessageStats} kinds=${actor.handled} />`}
    <p class="quiet">${actor.name.startsWith("agents:")
      ? "This agent runs in a sandbox. When it fails, it resumes from its checkpoint."
      : isEngine
      ? "This process runs a model. The next request restarts it; answers that have not streamed any text yet are retried."
      : actor.critical
      ? "This actor is critical. It is restarted immediately; the node exits only if it fails repeatedly in a short time."
      : "This actor is restarted immediately. The node can run without it."}</p>
    <p class="actions"><button class="danger" disabled=${!["running", "overdue"].includes(actor.state)} onClick=${injectFault}>Make it fail</button></p>
    <${ErrorMessage} error=${error} />`;
}

/** Names of the collapsed groups. */
const collapsedGroups = createStore([]);
const toggleGroup = (name) => collapsedGroups.set(collapsedGroups.get().includes(name) ? collapsedGroups.get().filter((it) => it !== name) : [...collapsedGroups.get(), name]);

/** Formats the handling time of one message, usually microseconds. */
const formatLatency = (seconds) => (seconds < 0.001 ? `${Math.round(seconds * 1e6)} \u00b5s` : formatDuration(seconds));

/** Numeric columns of a row, after the name and the state. */
const numericCells = ({ actor, rate, seconds }) => [
  actor.queue_depth,
  rate ? rate.toFixed(rate < 10 ? 1 : 0) : "",
  seconds ? formatLatency(seconds) : "",
  actor.restarts || "",
  actor.uptime_seconds == null ? "" : formatDuration(actor.uptime_seconds),
];

class Actor extends Component {
  // Few of the possibly thousands of rows change each second.
  shouldComponentUpdate(next, { isOpen }) {
    const renderKey = (row) => [row.actor.state, row.actor.children.length, row.isFolded, ...numericCells(row)].join();
    return isOpen || this.state.isOpen || renderKey(next) !== renderKey(this.props);
  }

  render(row, { isOpen }) {
    const { actor, above, isFolded, isEngine, all } = row;
    const { name, state, incarnation, uptime_seconds: uptime } = actor;
    const waitsFor = () => all.filter((it) => it.actor.callers[name]).map((it) => [it.actor.name, it.actor.callers[name]]);
    return html`<li class="depth-${above.length}">
      ${actor.children.length > 0 && html`<button class="fold" aria-expanded=${!isFolded} aria-label="Members of ${name}" onClick=${() => toggleGroup(name)} />`}
      <details onToggle=${(event) => this.setState({ isOpen: event.target.open })}>
        <summary>
          <!-- Each incarnation gets its own element, which is highlighted after a restart. -->
          <span class=${incarnation > 1 && uptime < 3 ? "name reborn" : "name"} key=${incarnation}><${StatusDot} state=${COLOURS[state] ?? "warn"} />${name.slice(name.indexOf(":") + 1)}</span>
          <span>${state}</span>
          ${numericCells(row).map((cell) => html`<span class="number">${cell}</span>`)}
        </summary>
        ${isOpen && html`<${Details} actor=${actor} isEngine=${isEngine} waitsFor=${waitsFor()} />`}
      </details>
    </li>`;
  }
}

/** Flattens the tree in start order, each actor followed by its engines; `above` names the ancestors. */
const flattenTree = (actors, above = [], isEngine = false) => actors.flatMap((actor) => [
  { actor, above, isEngine },
  ...flattenTree(actor.children, [...above, actor.name]),
  ...flattenTree(actor.processes, [...above, actor.name], true),
]);

/** Returns the tree's rows, each with its message rate and mean handling time (`seconds`) since the previous poll. */
function useRows(tree) {
  const last = useRef({ rows: [] });
  if (tree && tree !== last.current.tree) {
    const at = performance.now();
    const previousRows = new Map(last.current.rows.map((row) => [row.actor.name, row]));
    const rows = flattenTree(tree.actors).map((row) => {
      const [count, time] = ["count", "seconds"].map((key) => row.actor.handled.reduce((sum, it) => sum + it[key], 0));
      const previous = previousRows.get(row.actor.name);
      // A new incarnation counts from zero.
      const baseline = previous?.actor.incarnation === row.actor.incarnation && previous.count <= count ? previous : { count: 0, time: 0 };
      const delta = count - baseline.count;
      const rate = previous ? 1000 * delta / (at - last.current.at) : 0;
      return { ...row, count, time, rate, seconds: delta ? (time - baseline.time) / delta : baseline.seconds };
    });
    last.current = { tree, at, rows };
  }
  return last.current.rows;
}

/** Samples in the chart of requests and failures per second, which shows how a fault affects clients. */
const SAMPLES_MAX = 60;
function ThroughputChart() {
  const { data, error, ms } = usePolling("/api/v1/health", 1);
  const [samples, setSamples] = useState([]);
  useEffect(() => {
    if (!data && !error) return;
    // The 503 body of an unhealthy node has the same keys as a healthy response.
    const health = error ? error.body : data;
    setSamples((previous) => {
      const at = performance.now();
      const last = previous.at(-1);
      const delta = (key) => Math.max(0, health?.[key] - last?.health?.[key]) || 0;
      const rate = last ? 1000 * delta("requests_served") / (at - last.at) : 0;
      return [...previous, { at, health, rate, failed: delta("requests_failed") || Number(Boolean(error)) }].slice(-SAMPLES_MAX);
    });
  }, [data, error]);
  const maxRate = Math.max(10, ...samples.map((it) => it.rate));
  return html`<div class="pulse">
    <p>
      <span><strong>${samples.at(-1)?.rate.toFixed(0)}</strong> requests per second</span>
      <span><strong>${samples.reduce((sum, it) => sum + it.failed, 0)}</strong> failed in the last minute</span>
      ${ms != null && html`<span>responds in <strong>${ms.toFixed(0)} ms</strong></span>`}
    </p>
    <svg viewBox="0 0 ${SAMPLES_MAX} 12" preserveAspectRatio="none" aria-hidden="true">
      ${samples.map(({ rate, failed }, index) => {
        const height = failed ? 12 : 12 * rate / maxRate;
        return html`<rect class=${failed ? "bad" : ""} x=${SAMPLES_MAX - samples.length + index + 0.15} y=${12 - height} width="0.7" height=${height} />`;
      })}
    </svg>
  </div>`;
}

export function Actors() {
  const { data, error } = usePolling("/api/v1/actors", 1, "actors");
  const events = actorEvents.use();
  const hidden = collapsedGroups.use();
  const rows = useRows(data);
  const visibleRows = rows.filter((row) => !row.above.some((name) => hidden.includes(name)));
  return html`<section>
    <h1>Actors</h1>
    <p>Each part of the node is an actor. When one fails, its supervisor restarts it. Open one and try it.</p>
    <${ThroughputChart} />
    <${ErrorMessage} error=${error} />
    <div class="columns">
      <div>
        <p class="heads" aria-hidden="true"><span>Name</span><span>State</span><span>Queue</span><span>Msgs/s</span><span>Latency</span><span>Restarts</span><span>Up</span></p>
        <ul class="tree">
          ${visibleRows.map((row) => html`<${Actor} key=${row.actor.name} ...${row} all=${rows} isFolded=${hidden.includes(row.actor.name)} />`)}
        </ul>
      </div>
      <aside>
        <h2>Events</h2>
        ${events.length === 0 && html`<p class="quiet">Nothing since you opened this page.</p>`}
        <div role="log">
          <ol class="feed">${events.map(({ seq, at, data }) => html`<li key=${seq}>
            <time>${formatTime(at)}</time>
            <span><strong>${data.name}</strong> ${data.what}${data.reason && html`<span class="quiet">: ${data.reason}</span>`}</span>
          </li>`)}</ol>
        </div>
      </aside>
    </div>
  </section>`;
}
