// Generates the answers of a conversation, and runs the tools that the model calls.
import { filesThatDoNotFit, promptText, storeForSearch } from "./attachments.js";
import { append, branch, changeMessage, randomId, save, update, usesMemory } from "./conversation.js";
import { NodeError, send, sendInteractive, readSseEvents } from "./node.js";

/** Maximum rounds of tool calls per question. After that, the model must answer without tools. */
const TOOL_ROUNDS_MAX = 8;
/** Interval at which streamed text is shown. */
const UPDATE_INTERVAL_MS = 30;
const TOO_LONG_CODES = ["context_length_exceeded", "PROMPT_TOO_LONG", "BODY_TOO_LARGE"];
/** Codes of the errors that the content of a message causes, and would cause again. */
const REJECTION_CODES = [...TOO_LONG_CODES, "CONSTITUTION_VIOLATION", "FILE_TOO_LONG", "DOCUMENTS_FULL"];
/** Attempts in a row to reach the node again during an answer, and the delay between them. */
const RECONNECTS_MAX = 20;
const RECONNECT_DELAY_MS = 1500;
const CONNECTION_LOST = "The connection to the node was lost.";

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

/** Returns the messages that the prompt for the answer `at` is made of. */
function historyOf(messages, at) {
  const history = branch(messages, messages[at].parent).map((index) => messages[index]);
  // A rejected message would be rejected again as part of the next request's history.
  return history.filter(({ role, error }, index) => !error && !(role === "user" && history[index + 1]?.isRejected));
}

/** Returns the request for the answer `at`. A proof covers exactly this. */
export function promptOf(messages, at) {
  const { system, tools, options, searched = [] } = messages[at];
  const withFiles = (it) => (it.files ? { ...it, text: [...it.files.map((file) => promptText(file, searched.includes(file.id))), it.text].join("\n\n").trim() } : it);
  const accepted = historyOf(messages, at).map(withFiles);
  const turns = [];
  for (const message of accepted.filter((it) => toRequestMessages(it).length > 0)) {
    // Some chat templates refuse two user messages in a row, so an unanswered question joins the next one.
    const parts = message.role === "user" && turns.at(-1)?.role === "user" && [turns.pop(), message];
    turns.push(parts ? { role: "user", text: parts.map((it) => it.text).filter(Boolean).join("\n\n"), images: parts.flatMap((it) => it.images ?? []) } : message);
  }
  return { ...options, messages: [...(system ? [{ role: "system", content: system }] : []), ...turns.flatMap(toRequestMessages)], tools };
}

const streamPath = (id) => `/api/v1/streams/${id}`;

/** Cancels the generation of a stream, and frees its copy on the node. */
const deleteStream = (id) => send("DELETE", streamPath(id)).catch(() => {});

/** Requests the answer `at`. Files are searched if they do not fit. While the model finds the prompt too long, so is the next largest. */
async function complete(chat, at, signal) {
  const { settings, messages } = chat.get();
  const history = historyOf(messages, at);
  const files = history.flatMap((it) => it.files ?? []);
  const request = async (searched) => {
    const names = await storeForSearch(chat, searched, (wait) => changeMessage(chat, at, { wait }), signal);
    // The message that the model gets has the text of its files, which is not what the user is looking for.
    const questions = history.slice(history.findLastIndex((it) => it.role !== "user" && toRequestMessages(it).length > 0) + 1).filter((it) => it.role === "user");
    const query = questions.some((it) => it.files) ? questions.map((it) => it.text).join("\n\n").trim() : undefined;
    const bizra = { memory: usesMemory(settings), documents: names.length > 0 ? names : undefined, query };
    // The node deletes the streams of a conversation with it, and a save may still make this one a copy.
    await chat.saved;
    const stream = `${chat.get().id}.${randomId()}`;
    changeMessage(chat, at, { wait: undefined, stream, isOpen: true, searched: files.length > 0 ? searched.map((it) => it.id) : undefined, options: { model: settings.model, ...settings.sampling, bizra } });
    save(chat);
    const body = { ...promptOf(chat.get().messages, at), stream: true };
    await follow(chat, at, sendInteractive("POST", "/v1/chat/completions", body, signal, { "x-bizra-stream-id": stream }), signal);
  };
  const previous = history.findLast((it) => it.options);
  const known = previous?.options.model === settings.model ? previous.searched ?? [] : [];
  const tooLong = await filesThatDoNotFit(history.map((it) => ({ ...it, files: it.files?.filter(({ id }) => !known.includes(id)) })), settings.model, signal);
  for (let searched = files.filter((it) => known.includes(it.id) || tooLong.includes(it)); ;) {
    try {
      return await request(searched);
    } catch (error) {
      const [largest] = files.filter((it) => !searched.includes(it)).sort((a, b) => b.tokens - a.tokens);
      if (!largest || !TOO_LONG_CODES.includes(error.code)) throw error;
      searched = [...searched, largest];
    }
  }
}

/** Reads the promised `response` into the answer `at`. The node goes on without us, so after a break it is read again. */
async function follow(chat, at, response, signal) {
  const { stream } = chat.get().messages[at];
  // Nobody could come back to the answer of a chat that is not saved.
  const abandon = () => chat.get().revision === 0 && deleteStream(stream);
  addEventListener("pagehide", abandon);
  try {
    for (let failures = 0, longest = 0; ; response = send("GET", streamPath(stream), undefined, signal)) {
      try {
        return await readAnswer(chat, at, await response);
      } catch (error) {
        const { text, reasoning = "" } = chat.get().messages[at];
        // A locked phone fails for as long as it is locked.
        failures = document.hidden || text.length + reasoning.length > longest ? 0 : failures + 1;
        longest = Math.max(longest, text.length + reasoning.length);
        if (signal.aborted || !isDisconnect(error) || failures > RECONNECTS_MAX) throw error;
      }
      changeMessage(chat, at, { wait: "reconnecting" });
      await new Promise((resolve) => setTimeout(resolve, failures > 0 || document.hidden ? RECONNECT_DELAY_MS : 0));
    }
  } finally {
    removeEventListener("pagehide", abandon);
  }
}

/** Whether `error` says that the node was not reached. A proxy reports that with a body that is not the node's. */
const isDisconnect = (error) => error instanceof TypeError || error.status === 0 || (error.status >= 502 && !error.body.error);

/** Streams a response into the message `at`, from its start. */
async function readAnswer(chat, at, response) {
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
    await complete(chat, at, signal);
    let { calls = [] } = chat.get().messages[at];
    for (const [index, call] of calls.entries()) {
      calls = calls.with(index, await runTool(call, tools, signal));
      changeMessage(chat, at, { calls });
    }
    return Boolean(tools) && calls.length > 0;
  } catch (error) {
    showFailure(chat, at, error, signal);
    return false;
  } finally {
    endAnswer(chat, at);
  }
}

function showFailure(chat, at, error, signal) {
  if (isRejection(error)) changeMessage(chat, at, { isRejected: true });
  if (signal.aborted) changeMessage(chat, at, { isStopped: true });
  // The gates check the complete answer, so rejected text has already been streamed. Remove it.
  else if (error.code === "CONSTITUTION_VIOLATION") changeMessage(chat, at, { text: "", reasoning: undefined, error: `The gates refused this: ${error.message}` });
  else if (error.code === "STREAM_UNKNOWN") changeMessage(chat, at, { error: "The answer was interrupted. If the node finished it, it is under Proofs." });
  else if (isDisconnect(error)) changeMessage(chat, at, { error: CONNECTION_LOST });
  else changeMessage(chat, at, { error: error.message });
}

/** Marks the answer `at` as no longer running. It stays open only if the connection was lost. */
function endAnswer(chat, at) {
  const { stream, isStopped, error } = chat.get().messages[at];
  changeMessage(chat, at, { isRunning: false, wait: undefined, isOpen: (stream && error === CONNECTION_LOST) || undefined });
  // Otherwise the node keeps it for the user's other devices.
  if (stream && (isStopped || chat.get().revision === 0)) deleteStream(stream);
}

/**
 * Follows an answer that another page started, or whose connection was lost. Its tool calls are not run: that page may be doing it.
 * An answer that the conversation has gone on from is left as it is, since the later proofs cover its text.
 */
export async function resumeAnswer(chat) {
  const { messages, leaf: at } = chat.get();
  if (!messages[at]?.isOpen || chat.get().running || messages.some((it) => it.parent === at)) return;
  const running = new AbortController();
  update(chat, { running });
  changeMessage(chat, at, { isRunning: true, isStopped: undefined, error: undefined });
  const response = send("GET", streamPath(messages[at].stream), undefined, running.signal);
  await follow(chat, at, response, running.signal).catch((error) => showFailure(chat, at, error, running.signal));
  endAnswer(chat, at);
  update(chat, { running: null });
  const { proof, calls } = chat.get().messages[at];
  // Otherwise the page that started it may be saving another outcome.
  if (running.signal.aborted || (proof && !calls)) save(chat);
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
export async function sendMessage(chat, { text, images, files, parent = chat.get().leaf }) {
  if (chat.get().running) return;
  const at = append(chat, { role: "user", text: text.toWellFormed(), images, files, parent });
  save(chat);
  await generateAnswer(chat, at);
}
