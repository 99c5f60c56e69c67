// Dialog with the settings of a conversation: system prompt, sampling and tools.
import { html, useEffect, useState } from "./preact.js";
import { Field, FormDialog } from "./controls.js";
import { changeSettings } from "./conversation.js";
import { listTools } from "./generation.js";
import { account } from "./node.js";
import { ErrorMessage } from "./words.js";

/** Numeric request parameters: name, label, minimum, maximum and step. */
const SAMPLING = [
  ["temperature", "Temperature", 0, 2, "any"],
  ["top_p", "Top-p", 0, 1, "any"],
  ["top_k", "Top-k", 0, null, 1],
  ["min_p", "Min-p", 0, 1, "any"],
  ["repeat_penalty", "Repeat penalty", 0.1, 10, "any"],
  ["presence_penalty", "Presence penalty", -2, 2, "any"],
  ["max_tokens", "Maximum tokens", 1, null, 1],
  ["seed", "Seed", 0, Number.MAX_SAFE_INTEGER, 1],
];
const TOOLS_POLL_MS = 3000;
const REASONING_EFFORTS = ["none", "low", "medium", "high"];

function ToolChoice({ chosen, setChosen }) {
  const [{ tools, error }, setTools] = useState({});
  useEffect(() => {
    let isOpen = true;
    // An MCP server that failed to start lists no tools. One request at a time: they wait for a starting server, and
    // would take all of the browser's six connections to the node.
    const poll = async () => {
      if (!isOpen) return;
      setTools(await listTools().then((tools) => ({ tools }), (error) => ({ error })));
      setTimeout(poll, TOOLS_POLL_MS);
    };
    poll();
    return () => { isOpen = false; };
  }, []);
  const toggle = (name) => setChosen(chosen.includes(name) ? chosen.filter((it) => it !== name) : [...chosen, name]);
  const missing = tools ? chosen.filter((name) => !tools.some((it) => it.name === name)) : [];
  return html`<fieldset class="tools">
    <legend>Tools</legend>
    <${ErrorMessage} error=${error} />
    ${tools && html`<p class="quiet">${tools.length > 0
      ? "The model may call the tools that you select, without asking you first."
      : html`This node has no tools. Add an MCP server under <code>[agents.mcp]</code> in <code>node.toml</code>.`}</p>`}
    ${[...tools ?? [], ...missing.map((name) => ({ name, description: "Not available now." }))].map(({ name, description }) => html`<label class="check" key=${name}>
      <input type="checkbox" checked=${chosen.includes(name)} onChange=${() => toggle(name)} />
      <code>${name}</code><span class="quiet" title=${description}>${description}</span>
    </label>`)}
  </fieldset>`;
}

export function ChatSettings({ chat, close }) {
  const { settings } = chat.get();
  const [system, setSystem] = useState(settings.system ?? "");
  const [sampling, setSampling] = useState(settings.sampling ?? {});
  const [tools, setTools] = useState(settings.tools ?? []);
  const change = ({ target }) => setSampling({ ...sampling, [target.name]: target.value });
  const submit = () => {
    const nonEmpty = Object.entries(sampling).filter(([, value]) => value !== "");
    const typed = nonEmpty.map(([name, value]) => [name, name === "reasoning_effort" ? value : Number(value)]);
    changeSettings(chat, { system: system.trim(), sampling: Object.fromEntries(typed), tools });
    close();
  };
  return html`<${FormDialog} title="Conversation settings" verb="Save" onSubmit=${submit} onClose=${close}>
    <${Field} label="System prompt">
      <textarea rows="4" dir="auto" placeholder="Instructions that the model follows in this conversation" value=${system} onInput=${(event) => setSystem(event.target.value)}></textarea>
    <//>
    <div class="fields sampling">
      ${SAMPLING.map(([name, label, min, max, step]) => html`<${Field} label=${label}>
        <input type="number" name=${name} min=${min} max=${max} step=${step} placeholder="default" value=${sampling[name] ?? ""} onInput=${change} />
      <//>`)}
      <${Field} label="Reasoning effort"><select name="reasoning_effort" value=${sampling.reasoning_effort ?? ""} onChange=${change}>
        <option value="">default</option>
        ${REASONING_EFFORTS.map((it) => html`<option value=${it}>${it}</option>`)}
      </select><//>
    </div>
    ${account.get().isOwner && html`<${ToolChoice} chosen=${tools} setChosen=${setTools} />`}
  <//>`;
}
