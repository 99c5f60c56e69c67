// The machines that work together, and a way to invite one more.
import { html, useState } from "./preact.js";
import { act, useNode } from "./node.js";
import { Dot, Facts, Problem, clock } from "./words.js";

const COLOURS = { alive: "good", suspect: "warn", dead: "bad" };

const Machine = ({ peer }) => html`<li class="row">
  <div>
    <strong><${Dot} state=${COLOURS[peer.state] ?? ""} />${peer.name}</strong>
    <p class="quiet">${peer.state}, ${peer.address}</p>
    ${peer.note && html`<p>${peer.note}</p>`}
  </div>
  <${Facts} of=${[
    ["Models", peer.models.join(", ")],
    ["There and back", peer.rtt_ms != null && `${peer.rtt_ms.toFixed(1)} ms`],
    ["Trust", peer.score != null && `${Math.round(peer.score * 100)} %`],
    ["Last heard of", peer.last_seen > 0 && clock(peer.last_seen)],
  ]} />
</li>`;

/** Makes an invitation and shows what to run on the other machine. */
function Invite() {
  const [{ made, error }, setAnswer] = useState({});
  const invite = () => act("POST", "/api/v1/federation/invitations", {})
    .then((response) => response.json())
    .then((made) => setAnswer({ made }), (error) => setAnswer({ error }));
  return html`
    ${made && html`<p>Run this on the other machine within 15 minutes:</p><p><code class="line">bizra join ${made.invitation}</code></p>`}
    <p class="actions"><button onClick=${invite}>Invite a machine</button></p>
    <${Problem} error=${error} />`;
}

/** Who decides for the federation. */
function Decisions() {
  const { data } = useNode("/api/v1/federation/chain", 5, "consensus");
  const Validator = ({ name, node_id: id, height, evidence }) => html`<span>
    <${Dot} state=${evidence ? "bad" : height == null ? "warn" : "good"} />${name} (${id.slice(0, 8)})${height == null && ", away"}${evidence && ", voted twice"}
  </span>`;
  return data && html`<h2>Decisions</h2>
    <p>${data.summary}</p>
    ${data.federation && html`<${Facts} of=${[
      ["Federation", data.genesis.genesis.name],
      ["Blocks", data.height],
      ["Validators", data.validators.map(Validator)],
      ["Open motions", data.motions.map((it) => html`<span>${it.motion}: ${it.backers.length} of ${it.needed}</span>`)],
      ["Witnessed entries", data.witnessed_entries],
    ]} />`}`;
}

export function Machines() {
  const own = useNode("/api/v1/federation/status", 5, "federation");
  const { data, error } = useNode("/api/v1/federation/peers", 5, "federation");
  return html`<section>
    <h1>Machines</h1>
    <p>Several machines can answer with each other's models.</p>
    <${Problem} error=${error} />
    ${data?.peers.length === 0 && html`<p class="quiet">This node is alone so far.</p>`}
    <ul>${data?.peers.map((peer) => html`<${Machine} key=${peer.node_id} peer=${peer} />`)}</ul>
    <!-- A new one once somebody has joined: the invitation is used. -->
    <${Invite} key=${data?.peers.length} />
    <${Decisions} />
    <h2>This machine</h2>
    <${Facts} of=${[
      ["Id", html`<code>${own.data?.node_id}</code>`],
      ["Listens at", own.data?.listen_addrs.map((address) => html`<span><code>${address}</code></span>`)],
    ]} />
  </section>`;
}
