// Generates the answers of a conversation, and runs the tools that the model calls.
import { append, branch, changeMessage, save, update, usesMemory } from "./conversation.js";
import { NodeError, sendInteractive, readSseEvents } from "./node.js";

/** Maximum rounds of tool calls per question. After that, the model must answer without tools. */
const TOOL_ROUNDS_MAX = 8;
/** Interval at which streamed text is shown. */
const UPDATE_INTERVAL_MS = 30;
/** Codes of the errors that the content of a message causes, and would cause again. */
const REJECTION_CODES = ["CONSTITUTION_VIOLATION", "context_length_exceeded", "BODY_TOO_LARGE"];

/** Whether `error` is about the messages themselves, as is an image for a model without vision. */
const isRejection = (error) => REJECTION_CODES.includes(error.code) || /^(messages|images)/.test(error.body?.error?.param ?? "");

async function callMcp(method, params, signal) {
  const { result, error } = await (await sendInteractive("POST", "/api/v1/mcp", { jsonrpc: "2.0", id: 1, method, params }, signal)).json();
  if (error) throw new Error(error.message);
  return result;
}

/** Resolves to the tools of the node's agents and MCP servers. API keys have no access to them. */
export async function listTools(signal) {
  // The `generate` tool is omitted, because it would only call a model again.
  return (await callMcp("tools/list", {}, signal)).tools.filter(({ name }) => name !== "generate");
}

/** Converts a saved message to messages of the chat completions API. */
function toRequestMessages({ role, text, images, calls, reasoning }) {
  if (calls?.length) {
    const tool_calls = calls.map(({ id, name, arguments: json }) => ({ id, type: "function", function: { name, arguments: json } }));
    const results = calls.map(({ id, result }) => ({ role: "tool", tool_call_id: id, content: result ?? "The call was cancelled." }));
    return [{ role, content: text, reasoning_content: reasoning, tool_calls }, ...results];
  }
  if (!images?.length) return text ? [{ role, content: text }] : [];
  const parts = images.map((url) => ({ type: "image_url", image_url: { url } }));
  return [{ role, content: text ? [{ type: "text", text }, ...parts] : parts }];
}

/** Returns the request for the answer `at`. A proof covers exactly this. */
export function promptOf(messages, at) {
  const { parent, system, tools, options } = messages[at];
  const history = branch(messages, parent).map((index) => messages[index]);
  // A rejected message would be rejected again as part of the next request's history.
  const accepted = history.filter(({ role, error }, index) => !error && !(role === "user" && history[index + 1]?.isRejected));
  const turns = [];
  for (const message of accepted.filter((it) => toRequestMessages(it).length > 0)) {
    // Some chat templates refuse two user messages in a row, so an unanswered question joins the next one.
    const parts = message.role === "user" && turns.at(-1)?.role === "user" && [turns.pop(), message];
    turns.push(parts ? { role: "user", text: parts.map((it) => it.text).filter(Boolean).join("\n\n"), images: parts.flatMap((it) => it.images ?? []) } : message);
  }
  return { ...options, messages: [...(system ? [{ role: "system", content: system }] : []), ...turns.flatMap(toRequestMessages)], tools };
}

/** Streams a completion into the message `at`. */
async function stream(chat, at, signal) {
  const { settings } = chat.get();
  changeMessage(chat, at, { options: { model: settings.model, ...settings.sampling, bizra: { memory: usesMemory(settings) } } });
  const request = { ...promptOf(chat.get().messages, at), stream: true };
  const response = await sendInteractive("POST", "/v1/chat/completions", request, signal);
  const answer = { text: "" };
  let timer = null;
  const flush = () => {
    clearTimeout(timer);
    timer = null;
    changeMessage(chat, at, answer);
  };
  const showWait = (wait) => {
    answer.wait = wait;
    flush();
  };
  try {
    for await (const chunk of readSseEvents(response, showWait)) {
      if (chunk.error) throw new NodeError(response.status, chunk);
      const { content, reasoning_content: reasoning, tool_calls: calls } = chunk.choices[0]?.delta ?? {};
      if (content || reasoning) answer.wait = undefined;
      if (content) answer.text += content;
      if (reasoning) answer.reasoning = (answer.reasoning ?? "") + reasoning;
      // The node sends each tool call whole, in a single chunk.
      if (calls) answer.calls = [...answer.calls ?? [], ...calls.map((call) => ({ id: call.id, ...call.function }))];
      if (chunk.bizra) Object.assign(answer, { proof: chunk.bizra, envelope_id: chunk.bizra.envelope_id });
      timer ??= setTimeout(flush, UPDATE_INTERVAL_MS);
    }
  } finally {
    showWait(undefined);
  }
  if (!answer.proof) throw new NodeError(0, { error: "The answer was interrupted." });
}

/** Runs one tool call. A failure becomes its result, so that the model can react to it. */
async function runTool(call, tools, signal) {
  try {
    // The model may name any tool of the node, but may use only those that the user chose.
    if (!tools?.some((it) => it.function.name === call.name)) throw new Error("this tool is not enabled in this conversation");
    const { content, isError } = await callMcp("tools/call", { name: call.name, arguments: JSON.parse(call.arguments || "{}") }, signal);
    return { ...call, result: content.map((it) => it.text).join("\n"), isError };
  } catch (error) {
    if (signal.aborted) throw error;
    return { ...call, result: `error: ${error.message}`, isError: true };
  }
}

/** Adds one answer after the message `parent` and runs its tool calls. Resolves to whether the model must continue. */
async function answerOnce(chat, parent, mayUseTools, signal) {
  const { system, tools: chosen = [] } = chat.get().settings;
  const at = append(chat, { role: "assistant", text: "", parent, system, isRunning: true });
  try {
    const offered = mayUseTools && chosen.length > 0 ? (await listTools(signal)).filter(({ name }) => chosen.includes(name)) : [];
    const missing = mayUseTools && chosen.find((name) => !offered.some((it) => it.name === name));
    if (missing) throw new Error(`The tool ${missing} is not available now. Try again, or deselect it in the settings.`);
    const definitions = offered.map(({ name, description, inputSchema }) => ({ type: "function", function: { name, description, parameters: inputSchema } }));
    const tools = definitions.length > 0 ? definitions : undefined;
    changeMessage(chat, at, { tools });
    await stream(chat, at, signal);
    let { calls = [] } = chat.get().messages[at];
    for (const [index, call] of calls.entries()) {
      calls = calls.with(index, await runTool(call, tools, signal));
      changeMessage(chat, at, { calls });
    }
    return Boolean(tools) && calls.length > 0;
  } catch (error) {
    if (isRejection(error)) changeMessage(chat, at, { isRejected: true });
    if (signal.aborted) changeMessage(chat, at, { isStopped: true });
    // The gates check the complete answer, so rejected text has already been streamed. Remove it.
    else if (error.code === "CONSTITUTION_VIOLATION") changeMessage(chat, at, { text: "", reasoning: undefined, error: `The gates refused this: ${error.message}` });
    else changeMessage(chat, at, { error: error instanceof TypeError ? "The connection to the node was lost." : error.message });
    return false;
  } finally {
    changeMessage(chat, at, { isRunning: false });
  }
}

/** Answers the user's message `at`. An earlier answer to it is kept as another version. */
export async function generateAnswer(chat, at) {
  if (chat.get().running) return;
  const running = new AbortController();
  update(chat, { running });
  for (let round = 0, parent = at; await answerOnce(chat, parent, round < TOOL_ROUNDS_MAX, running.signal); round += 1) {
    parent = chat.get().leaf;
  }
  update(chat, { running: null });
  save(chat);
}

/** Adds a message of the user after the message `parent`, and answers it. */
export async function sendMessage(chat, { text, images, parent = chat.get().leaf }) {
  if (chat.get().running) return;
  const at = append(chat, { role: "user", text: text.toWellFormed(), images, parent });
  save(chat);
  await generateAnswer(chat, at);
}
