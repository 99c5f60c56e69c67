// One message of a conversation. An answer shows its reasoning, tool calls, sources and proof.
import { Component, html, useEffect, useLayoutEffect, useRef, useState } from "./preact.js";
import { FileChip } from "./attachments.js";
import { branch, citedNumbers, originOf, showVersion } from "./conversation.js";
import { direction } from "./direction.js";
import { generateAnswer, sendMessage, promptOf } from "./generation.js";
import { IconButton } from "./icons.js";
import { Markdown } from "./markdown.js";
import { account } from "./node.js";
import { verifyEnvelope, downloadBundle, showProof } from "./proof.js";
import { StatusDot, DefinitionList, ErrorMessage, Warnings, copyText, formatDuration, formatUsd, plural } from "./words.js";

/** Number of sources above which those that are not cited are folded. */
const LISTED_SOURCES_MAX = 4;

/** Collapsible section whose content is rendered only while it is open. */
function Disclosure({ summary, class: name, children, ...attributes }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details class="disclosure ${name}" ...${attributes} onToggle=${(event) => setOpen(event.target.open)}>
    <summary>${summary}</summary>
    ${isOpen && children}
  </details>`;
}

function ToolCall({ call: { name, arguments: json, result, isError }, isRunning }) {
  const [state, label] = result == null ? ["", isRunning ? "Calling" : "Cancelled"] : isError ? ["bad", "Failed"] : ["good", "Called"];
  return html`<${Disclosure} class="tool-call" summary=${html`<span><${StatusDot} state=${state} />${label} <code>${name}</code></span>`}>
    <${DefinitionList} of=${[["Arguments", html`<pre>${json}</pre>`], ["Result", result != null ? html`<pre>${result}</pre>` : null]]} />
  <//>`;
}

/** Passages of the user's documents that the model was given. It cites them by number. */
function Sources({ chat, at, sources, text }) {
  const cited = citedNumbers(text);
  // Sources of earlier questions stay in the prompt, and were listed under their own answers.
  const ownTurn = promptOf(chat.get().messages, at).messages.filter(({ role }) => role === "user").length - 1;
  const shown = sources.filter(({ number, turn }) => turn === ownTurn || cited.has(number));
  if (shown.length === 0) return html`<p class="quiet">Your documents added nothing for this question.</p>`;
  const { listed = [], folded } = Object.groupBy(shown, (it) => (shown.length <= LISTED_SOURCES_MAX || cited.has(it.number) ? "listed" : "folded"));
  const passage = (source) => html`<${Disclosure} class="source" data-number=${source.number}
    summary=${html`<span>[${source.number}] <bdi>${originOf(source)}</bdi>${cited.has(source.number) ? "" : " (not cited)"}</span>`}>
    <p dir=${direction(source.text)}>${source.text}</p>
  <//>`;
  return html`<div class="sources" role="group" aria-label="Sources">
    ${listed.map(passage)}
    ${folded && html`<${Disclosure} class="uncited" summary=${html`<span>${plural(folded.length, "passage")} read, not cited</span>`}>${folded.map(passage)}<//>`}
  </div>`;
}

/** Opens the passage of a citation that was clicked. */
function openCitation({ target, currentTarget: answer }) {
  const source = target.matches(".citation") && answer.querySelector(`.source[data-number="${Number(target.textContent.match(/\d+/))}"]`);
  if (!source) return;
  source.open = true;
  source.firstChild.focus();
}

/** Says how the answer `at` got the attached files: each new one, and those that are searched. */
function FileUse({ chat, at }) {
  const { messages } = chat.get();
  const { searched, parent } = messages[at];
  if (!searched) return null;
  const files = branch(messages, parent).flatMap((index) => messages[index].files?.filter((it) => index === parent || searched.includes(it.id)) ?? []);
  return files.map(({ id, name }) => html`<p class="quiet file-use">
    <bdi>${name}</bdi> ${searched.includes(id) ? "was searched. It is too long for this model, which saw only some passages." : "was read whole."}
  </p>`);
}

/** Names the machines that generated an answer; there are several after a failover. */
function machinesOf({ tier, parts, attempts, egress }) {
  const name = (it) => {
    if (it.tier === "Edge") return "this node";
    return egress?.find(({ backend }) => backend === it.backend)?.destination.replace(/^member:.*/, "") || it.backend;
  };
  return [...new Set((parts ?? [attempts?.at(-1) ?? { tier }]).map(name))].join(", then ");
}

/** Returns the verification report of an answer once `element` is in view, so that a long conversation opens quickly. */
function useVerification(element, { proof, text }) {
  const [report, setReport] = useState(null);
  useEffect(() => {
    setReport(null);
    const observer = new IntersectionObserver((entries) => {
      if (!entries.some((it) => it.isIntersecting)) return;
      observer.disconnect();
      verifyEnvelope(proof.envelope, text).then(setReport, (error) => setReport({ isUnchecked: true, error: error.message }));
    });
    observer.observe(element.current);
    return () => observer.disconnect();
  }, [proof, text]);
  return report;
}

function Proof({ chat, at, message }) {
  const { proof, reasoning, text } = message;
  const { payload, gates } = proof.envelope;
  const element = useRef();
  const report = useVerification(element, message);
  const [error, setError] = useState(null);
  const saveBundle = () => downloadBundle({ ...proof, reasoning }, promptOf(chat.get().messages, at)).then(() => setError(null), setError);
  const [state, verdict] = !report ? ["", "Checking the proof"] : report.valid ? ["good", "Valid proof"] : report.isUnchecked ? ["warn", "Proof not checked"] : ["bad", "Not valid"];
  // A retry lists the same values again.
  const redacted = Object.entries(Object.assign({}, ...(payload.egress ?? []).map((it) => it.redacted)));
  const redactions = redacted.reduce((sum, [, count]) => sum + count, 0);
  const exposed = payload.egress?.at(-1)?.exposed;
  return html`<details class="proof" ref=${element}>
    <summary>
      <span><${StatusDot} state=${state} />${verdict}</span>
      <span>${payload.model} on ${machinesOf(payload)}</span>
      ${redactions > 0 && html`<span class="redacted">${plural(redactions, "secret")} redacted</span>`}
      ${exposed > 0 && html`<span class="redacted">${plural(exposed, "secret")} left earlier: rotate</span>`}
    </summary>
    <div>
      <${ErrorMessage} error=${error ?? (report?.error && { message: report.error })} />
      <${DefinitionList} of=${[
        ["Served as", payload.served_model],
        ["Passed over", payload.fallbacks?.map((it) => `${it.model} (${it.reason.replace("_", " ")})`).join(", ")],
        ["Cost", payload.cost && formatUsd(payload.cost.nanousd / 1e9)],
        ["Engine", payload.engine ?? payload.attempts?.at(-1)?.backend],
        ["Sent to", [...new Set(payload.egress?.map((it) => it.destination))].join(", ")],
        ["Redacted", redacted.map(([kind, count]) => `${count} ${kind}`).join(", ")],
        ["Gates passed", account.get()?.isOwner ? gates.output?.passed.join?.(", ") : null],
        ["Preferences", proof.preferences?.text],
        ["Tokens", `${payload.prompt_tokens?.toLocaleString()} in the prompt, ${payload.completion_tokens?.toLocaleString()} generated`],
        ["Cache miss", proof.cache_miss],
        ["Speed", `${proof.tokens_per_second.toFixed(0)} tokens/s, ${formatDuration(proof.duration_ms / 1000)}`],
      ]} />
      <p class="actions">
        <button onClick=${saveBundle}>Save proof</button>
        <button onClick=${() => showProof(proof.envelope, text)}>Check</button>
      </p>
    </div>
  </details>`;
}

/** Switches between the messages `versions`, which an edit or a regeneration made. */
function Versions({ chat, at, versions, isLocked }) {
  const position = versions.indexOf(at);
  const button = (icon, label, to) => html`<${IconButton} icon=${icon} label=${label} disabled=${isLocked || to == null} onClick=${() => showVersion(chat, to)} />`;
  return versions.length > 1 && html`<span class="versions">
    ${button("previous", "Previous version", versions[position - 1])}${position + 1}/${versions.length}${button("next", "Next version", versions[position + 1])}
  </span>`;
}

const CopyButton = ({ text }) => text && html`<${IconButton} icon="copy" label="Copy" onClick=${(event) => copyText(text, event.currentTarget)} />`;

function Editor({ chat, message: { text, images, files, parent }, close }) {
  const textarea = useRef();
  const [kept, setKept] = useState(files ?? []);
  // `useEffect` runs after the next frame, and would overwrite what was typed by then.
  useLayoutEffect(() => {
    textarea.current.value = text;
    textarea.current.focus();
  }, []);
  const submit = (event) => {
    event.preventDefault();
    if (!(textarea.current.value.trim() || kept.length > 0 || images) || chat.get().running) return;
    sendMessage(chat, { text: textarea.current.value.trim(), images, files: kept.length > 0 ? kept : undefined, parent });
    close();
  };
  const onKeyDown = (event) => (event.key === "Escape" ? close() : isSendKey(event) && submit(event));
  return html`<form class="editor" onSubmit=${submit}>
    ${kept.length > 0 && html`<p class="attached">${kept.map((file) => html`<${FileChip} file=${file}>
      <${IconButton} icon="close" label="Remove ${file.name}" onClick=${() => setKept(kept.filter((it) => it !== file))} />
    <//>`)}</p>`}
    <textarea ref=${textarea} aria-label="Edited text" dir=${direction(text)} onKeyDown=${onKeyDown}></textarea>
    <p class="actions"><button type="button" onClick=${close}>Cancel</button><button class="main">Save and send</button></p>
  </form>`;
}

/** Whether a key press sends the message. Touch keyboards have no Shift+Enter, so there Enter starts a new line. */
export const isSendKey = (event) => event.key === "Enter" && !event.shiftKey && !event.isComposing && !matchMedia("(pointer: coarse)").matches;

function Question(props) {
  const { chat, at, message, isLast, isLocked } = props;
  const [isEditing, setEditing] = useState(false);
  if (isEditing) return html`<li class="asked"><${Editor} chat=${chat} message=${message} close=${() => setEditing(false)} /></li>`;
  return html`<li class="asked">
    <div class="bubble">
      <span class="hidden">You: </span>
      ${message.files && html`<div class="attached">${message.files.map((file) => html`<${FileChip} file=${file} />`)}</div>`}
      ${message.files?.map((file) => html`<${Warnings} ...${file} />`)}
      ${message.text.split(/\n\n/).map((text) => html`<p dir=${direction(text)}>${text}</p>`)}
      ${message.images?.map((url) => html`<img src=${url} alt="Attached image" />`)}
    </div>
    <div class="message-actions">
      <${Versions} ...${props} />
      <${CopyButton} text=${message.text} />
      <${IconButton} icon="edit" label="Edit" disabled=${isLocked} onClick=${() => setEditing(true)} />
      ${isLast && !isLocked && html`<button onClick=${() => generateAnswer(chat, at)}>Answer</button>`}
    </div>
  </li>`;
}

const UNFINISHED = { length: "The answer reached the token limit or the end of the context window.", timeout: "The answer reached the time limit." };

function Answer(props) {
  const { chat, at, message, isLocked } = props;
  const { text, reasoning, calls, proof, error, isRunning, wait, isStopped, envelope_id: envelopeId } = message;
  const regenerate = () => {
    const { messages } = chat.get();
    generateAnswer(chat, branch(messages, at).findLast((index) => messages[index].role === "user"));
  };
  const isThinking = isRunning && !text && !calls;
  const note = proof ? UNFINISHED[proof.envelope.payload.finish_reason]
    : envelopeId ? "The node's owner has erased this answer."
    : isStopped && "Stopped. An incomplete answer has no proof.";
  return html`<li class="answered ${proof?.memory?.sources.length > 0 ? "has-sources" : ""}" aria-busy=${Boolean(isRunning)} onClick=${openCitation}>
    <span class="hidden">Answer: </span>
    ${reasoning && html`<${Disclosure} class="reasoning" summary=${html`<span class=${isThinking ? "waiting" : ""}>Reasoning</span>`}><${Markdown} text=${reasoning} /><//>`}
    <${Markdown} key="text" text=${text} />
    ${(wait || isThinking && !reasoning) && html`<p class="waiting" role="status">${wait ? wait[0].toUpperCase() + wait.slice(1) : "Waiting for the model"}</p>`}
    ${calls?.map((call) => html`<${ToolCall} call=${call} isRunning=${isRunning} />`)}
    ${!error && html`<${FileUse} chat=${chat} at=${at} />`}
    ${proof?.memory && !calls && html`<${Sources} chat=${chat} at=${at} sources=${proof.memory.sources} text=${text} />`}
    ${error && html`<p class="problem" role="alert">${error}</p>`}
    ${message.isRejected && html`<p class="quiet">The message above is left out of the rest of this chat.</p>`}
    ${note && html`<p class="quiet">${note}</p>`}
    ${!isRunning && html`<div class="answer-footer">
      ${proof && html`<${Proof} chat=${chat} at=${at} message=${message} />`}
      <div class="message-actions">
        <${Versions} ...${props} />
        <${CopyButton} text=${text} />
        <${IconButton} icon="regenerate" label="Regenerate" disabled=${isLocked} onClick=${regenerate} />
      </div>
    </div>`}
  </li>`;
}

/** The message `at` of `chat`. `versions` are the indices of it and its siblings; `isLocked` while an answer runs. */
export class Message extends Component {
  shouldComponentUpdate(next) {
    return Object.keys(next).some((name) => next[name] !== this.props[name]);
  }

  render(props) {
    return html`<${props.message.role === "user" ? Question : Answer} ...${props} />`;
  }
}
