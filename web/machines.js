// Federation view: members, invitations and consensus status.
import { html, useState } from "./preact.js";
import { ActionButton, Checkbox, ConfirmButton, Copyable, Field, FormDialog, Modal } from "./controls.js";
import { sendInteractive, refetch, usePolling } from "./node.js";
import { StatusDot, DefinitionList, ErrorMessage } from "./words.js";

/** Colour and label of each liveness state. */
const STATES = { alive: ["good", "online"], suspect: ["warn", "not responding"], dead: ["bad", "offline"] };

const dateAndTime = (at) => new Date(at).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

async function change(method, path, body) {
  const response = await sendInteractive(method, `/api/v1/federation/${path}`, body);
  refetch("federation");
  return response.json();
}

function Member({ peer, isAdmin }) {
  const { name, node_id: id, blocked, score, checked_answers: checked } = peer;
  const [colour, state] = blocked ? ["bad", "blocked"] : STATES[peer.state] ?? ["", peer.state];
  const isDistrusted = peer.unavailable_reason === "distrusted" || peer.mismatched_answers > 0 || (score ?? 1) < 1;
  return html`<li class="row member">
    <div>
      <strong><${StatusDot} state=${colour} />${name}</strong> <span class="badge">${state}</span> ${peer.role === "admin" && html`<span class="badge">admin</span>`}
      ${peer.note && html`<p>${peer.note}</p>`}
      <${DefinitionList} of=${[
        ["Models", peer.models.join(", ")],
        ["Reputation", score == null ? null : `${Math.round(score * 100)} %`],
        ["Spot checks", checked > 0 ? `${checked - peer.mismatched_answers} of ${checked} passed` : null],
        ["Round-trip time", peer.rtt_ms == null ? null : `${peer.rtt_ms.toFixed(1)} ms${peer.relayed ? ", relayed" : ""}`],
        ["Last seen", peer.state !== "alive" && peer.last_seen > 0 ? dateAndTime(peer.last_seen) : null],
        ["Invited by", peer.invited_by],
        ["Address", peer.address],
        ["Node id", html`<code>${id}</code>`],
      ]} />
    </div>
    <div class="actions">
      ${isDistrusted && html`<${ConfirmButton} verb="Trust" subject="${name} again" action=${() => change("POST", `peers/${id}/forgive`)}>
        Its invalid answers and failed spot checks are forgotten, and it gets requests again.
      <//>`}
      ${blocked
        ? html`<${ActionButton} verb="Unblock" subject=${name} action=${() => change("DELETE", `peers/${id}/block`)} />`
        : html`<${ConfirmButton} verb="Block" subject=${name} action=${() => change("POST", `peers/${id}/block`)}>
          This node neither sends requests to it nor serves its requests until you unblock it. It stays a member.
        <//>`}
      ${isAdmin && html`<${ConfirmButton} verb="Remove" subject=${name} action=${() => change("DELETE", `peers/${id}`)}>
        It is removed from the federation, and so are the members that it invited. To return, they need a new invitation.
      <//>`}
    </div>
  </li>`;
}

function Invite({ onClose }) {
  const [created, setCreated] = useState(null);
  const submit = async (form) => setCreated(await change("POST", "invitations", {
    seconds: Number(form.get("seconds")),
    uses: Number(form.get("uses")),
    role: form.has("admin") ? "admin" : "member",
  }));
  if (created) {
    return html`<${Modal} title="Invitation" onClose=${onClose}>
      <p>Run this on the other machine, or paste it under <strong>Join a federation</strong> on its page.</p>
      <${Copyable} text="bizra join ${created.invitation}" subject="the invitation" />
      <p class="quiet">Valid until ${dateAndTime(created.expires_at)}. Anybody who has it can join, so send it over a channel that you trust.</p>
      <p class="actions"><button class="main" onClick=${onClose}>Done</button></p>
    <//>`;
  }
  return html`<${FormDialog} title="Invite a machine" verb="Create invitation" onSubmit=${submit} onClose=${onClose}>
    <p>Members can use this node's models, and can read the prompts that it sends to them. The first invitation opens the peer-to-peer port.</p>
    <div class="fields">
      <${Field} label="Valid for">
        <select name="seconds">${[[900, "15 minutes"], [3600, "1 hour"], [86_400, "1 day"], [604_800, "1 week"]].map(([value, name]) => html`<option value=${value}>${name}</option>`)}</select>
      <//>
      <${Field} label="Number of machines"><input name="uses" type="number" min="1" max="15" required defaultValue="1" /><//>
    </div>
    <${Checkbox} name="admin">Make them admins, who can invite and remove members<//>
  <//>`;
}

function Join({ onClose }) {
  // Users paste the whole command, and mail programs break its long line.
  const submit = (form) => change("POST", "join", { invitation: form.get("invitation").replace(/^\s*bizra\s+join\s|\s/g, "") }).then(onClose);
  return html`<${FormDialog} title="Join a federation" verb="Join" onSubmit=${submit} onClose=${onClose}>
    <p>Members can use this node's models, and can read the prompts that it sends to them. Joining opens the peer-to-peer port.</p>
    <${Field} label="Invitation" hint="An admin of the federation creates it."><textarea name="invitation" rows="4" required spellcheck=${false} placeholder="bizra join bizra1_\u2026" /><//>
  <//>`;
}

const Rename = ({ name, onClose }) => html`<${FormDialog} title="Rename this node" verb="Rename" onClose=${onClose}
  onSubmit=${(form) => change("POST", "name", { name: form.get("name").trim() }).then(onClose)}>
  <${Field} label="Name" hint="Other members see it within seconds."><input name="name" required maxlength="64" autocomplete="off" defaultValue=${name ?? ""} /><//>
<//>`;

/** Consensus status and validators of the federation. */
function Consensus() {
  const { data } = usePolling("/api/v1/federation/chain", 5, "consensus");
  const Validator = ({ name, node_id: id, height, evidence }) => html`<span>
    <${StatusDot} state=${evidence ? "bad" : height == null ? "warn" : "good"} />${name} (${id.slice(0, 8)})${height == null && ", offline"}${evidence && ", voted twice"}
  </span>`;
  return data && html`<h2>Consensus</h2>
    <p>${data.summary}</p>
    ${data.federation && html`<${DefinitionList} of=${[
      ["Federation", data.genesis.genesis.name],
      ["Blocks", data.height],
      ["Validators", data.validators.map(Validator)],
      ["Open motions", data.motions.map((it) => html`<span>${it.motion}: ${it.backers.length} of ${it.needed}</span>`)],
      ["Witnessed entries", data.witnessed_entries],
    ]} />`}`;
}

export function Federation() {
  const { data, error } = usePolling("/api/v1/federation/status", 5, "federation");
  const [Dialog, setDialog] = useState(null);
  const open = (component) => () => setDialog(() => component);
  const isFederated = data?.mode === "federated";
  const isAdmin = data?.role === "admin";
  return html`<section>
    <div class="heading">
      <h1>Federation</h1>
      <div class="actions">
        ${data && !isFederated && html`<button onClick=${open(Join)}>Join a federation</button>`}
        ${data && (!isFederated || isAdmin) && html`<button class="main" onClick=${open(Invite)}>Invite a machine</button>`}
      </div>
    </div>
    <p>The members of a federation use each other's models.${isFederated && !isAdmin && " Only admins can invite and remove members."}</p>
    <${ErrorMessage} error=${error} />
    ${data && html`
      <h2>Other members</h2>
      ${data.peer_list.length === 0 && html`<p class="placeholder">No other members yet.</p>`}
      <ul aria-label="Other members">${data.peer_list.map((peer) => html`<${Member} key=${peer.node_id} peer=${peer} isAdmin=${isAdmin} />`)}</ul>
      <h2>This node</h2>
      <div class="row member own">
        <${DefinitionList} of=${[
          ["Name", data.name ?? "the machine's host name"],
          ["Role", data.role],
          ["Node id", html`<code>${data.node_id}</code>`],
          ["Listen addresses", data.listen_addrs.map((address) => html`<span><code>${address}</code></span>`)],
        ]} />
        <div class="actions">
          <button onClick=${open(Rename)}>Rename</button>
          ${isFederated && html`<${ConfirmButton} verb="Leave" subject="the federation" action=${() => change("POST", "leave")}>
            This node can no longer use the members' models, and closes its peer-to-peer port. To return, it needs a new invitation.
          <//>`}
        </div>
      </div>`}
    ${isFederated && html`<${Consensus} />`}
    ${Dialog && html`<${Dialog} name=${data.name} onClose=${open(null)} />`}
  </section>`;
}
