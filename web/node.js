// Client for the node's public API: requests, streams, events and sign-in.
import { useEffect, useLayoutEffect, useState } from "./preact.js";

/** Creates shared state. Components that call `use` re-render when it is set. */
export function createStore(value) {
  const subscribers = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      subscribers.forEach((notify) => notify(next));
    },
    use() {
      const [, notify] = useState(value);
      // `useEffect` runs after the next frame, and the component would show a stale value until then.
      useLayoutEffect(() => {
        subscribers.add(notify);
        notify(value);
        return () => subscribers.delete(notify);
      }, []);
      return value;
    },
  };
}

/** An error response from the node, or a network failure (status 0). */
export class NodeError extends Error {
  constructor(status, body) {
    // The OpenAI and Anthropic formats nest the fields under `error`.
    const { error, message, code, details } = typeof body.error === "object" ? body.error : body;
    super(message ?? error ?? `The node responded with status ${status}.`);
    Object.assign(this, { status, code, details, body });
  }
}

/** Storage key of the credential: the node's token or an API key. */
const STORAGE_KEY = "bizra-token";
const API_KEY_PREFIX = "bizra-key-";
let credential = sessionStorage.getItem(STORAGE_KEY) ?? localStorage.getItem(STORAGE_KEY);

const isApiKey = (secret) => Boolean(secret?.startsWith(API_KEY_PREFIX));

/**
 * The current user: `{ isOwner, name, isSignedIn }`, or null without access. `name` is the API key's name or "owner".
 * A visitor on the node's machine counts as the owner without signing in, and is asked for the token when needed.
 */
export const account = createStore(null);

/** Reason that access failed: a `NodeError`, or null. */
export const accessError = createStore(null);

/** The open sign-in dialog, if any: `{ title, reason, close }`. */
export const signInPrompt = createStore(null);

let pendingSignIn = null;

/** Opens the sign-in dialog and resolves to whether the user signed in. Concurrent callers share one dialog. */
export function promptSignIn(title = "Sign in", reason = null) {
  pendingSignIn ??= new Promise((resolve) => {
    const close = (isSignedIn) => {
      pendingSignIn = null;
      signInPrompt.set(null);
      resolve(isSignedIn);
    };
    signInPrompt.set({ title, reason, close });
  });
  return pendingSignIn;
}

/** Returns the account of `secret`, which may be null. Throws the node's reason if it grants no access. */
async function identify(secret) {
  const response = await request(secret, "GET", isApiKey(secret) ? "/api/v1/key" : "/api/v1/status");
  const { name, limits } = isApiKey(secret) ? await response.json() : { name: "owner" };
  return { isOwner: !isApiKey(secret), name, isSignedIn: Boolean(secret), usesMemory: Boolean(limits?.memory) };
}

/** Removes the credential and everything else that the page stored for its user, such as the last model. */
function forgetCredential() {
  sessionStorage.clear();
  localStorage.clear();
}

/** Signs in, until the tab is closed unless `isRemembered`. Throws the node's reason if `secret` is not accepted. */
export async function signIn(secret, isRemembered) {
  if (!/^[!-~]+$/.test(secret)) throw new NodeError(401, { error: "This is neither an API key nor a token. Copy it again." });
  // On the node's machine, most endpoints ignore a wrong token. This one does not.
  if (!isApiKey(secret)) await request(secret, "GET", "/api/v1/pci/envelopes?limit=1");
  const next = await identify(secret);
  forgetCredential();
  (isRemembered ? localStorage : sessionStorage).setItem(STORAGE_KEY, secret);
  // The views hold data of the previous user.
  if (hasShownData && secret !== credential && (isApiKey(credential) || isApiKey(secret))) return location.reload();
  credential = secret;
  await grantAccess(next);
  signInPrompt.get()?.close(true);
}

/** Whether the page is unloading after a sign-out, in which case no unsaved-work warning is shown. */
export let hasSignedOut = false;

function endSession() {
  hasSignedOut = true;
  credential = null;
  forgetCredential();
  location.replace("/");
}

const signOuts = new BroadcastChannel("bizra-sign-out");
signOuts.onmessage = () => credential && endSession();

/** Signs out in all tabs of this browser. */
export function signOut() {
  signOuts.postMessage(null);
  endSession();
}

let hasShownData = false;

async function grantAccess(user) {
  hasShownData = true;
  accessError.set(null);
  account.set(user);
  // API keys cannot subscribe to events. Some topics need the token, and a retried call may emit events: reconnect first.
  if (user.isOwner) await connect();
}

function denyAccess(error) {
  account.set(null);
  accessError.set(error);
  if (error.status !== 401) return;
  forgetCredential();
  promptSignIn("Sign in", credential && error);
}

/** Identifies the user by the stored credential, and asks for one if the node requires it. */
export const restoreSession = () => identify(credential).then(grantAccess, denyAccess);

async function request(secret, method, path, body, signal) {
  const headers = {};
  if (secret) headers.authorization = `Bearer ${secret}`;
  if (body !== undefined) headers["content-type"] = "application/json";
  let response;
  try {
    response = await fetch(path, { method, headers, signal, body: JSON.stringify(body) });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new NodeError(0, { error: "The node is not responding." });
  }
  if (response.ok) return response;
  throw new NodeError(response.status, await response.json().catch(() => ({})));
}

/** Sends a request in the background: unlike `sendInteractive`, it never asks for the token. */
export async function send(method, path, body, signal) {
  try {
    return await request(credential, method, path, body, signal);
  } catch (error) {
    // The key was revoked or has expired since the user signed in.
    if (error.status === 401 && account.get()?.isOwner === false) denyAccess(error);
    throw error;
  }
}

/** Sends a user-initiated request. If it needs the node's token, asks the owner for it and retries. */
export async function sendInteractive(method, path, body, signal) {
  for (;;) {
    try {
      return await send(method, path, body, signal);
    } catch (error) {
      const needsToken = error.status === 401 && !isApiKey(credential);
      if (!needsToken || !(await promptSignIn("This needs the node's token", credential && error))) throw error;
    }
  }
}

/** Yields the JSON of each server-sent event of a response, up to `[DONE]`. */
export async function* readSseEvents(response) {
  // Not every browser can iterate over a stream with `for await`.
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
    }
  }
}

const listeners = new Set();

/** Calls `listener` with each event `{ topic, at, data }` of the node. Returns an unsubscribe function. */
export function subscribe(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

/** Makes the `usePolling` calls for `topic` fetch again, so that a change shows without waiting for the next poll. */
export const refetch = (topic) => listeners.forEach((listener) => listener({ topic, data: {} }));

let socket = null;
let reconnectTimer;

/** Opens the socket, replacing any previous one. Resolves when it has subscribed, or has failed. */
function connect() {
  clearTimeout(reconnectTimer);
  if (socket) {
    socket.onclose = null;
    socket.close();
  }
  const protocols = ["bizra.json"];
  if (credential) protocols.push(`bizra.bearer.${credential}`);
  socket = new WebSocket(`${location.origin.replace("http", "ws")}/api/v1/ws`, protocols);
  socket.onopen = () => {
    for (const topic of ["actors", "envelopes", "models", "federation", "consensus", "findings"]) {
      socket.send(JSON.stringify({ type: "subscribe", topic }));
    }
  };
  return new Promise((resolve) => {
    socket.onmessage = ({ data }) => {
      const frame = JSON.parse(data);
      if (frame.type === "subscribed") resolve();
      if (frame.type === "event") listeners.forEach((listener) => listener(frame));
    };
    socket.onclose = () => {
      resolve();
      reconnectTimer = setTimeout(connect, 2000);
    };
  });
}

/** Delay in milliseconds from an event to the refetch, which coalesces bursts of events. */
const REFETCH_DELAY_MS = 250;

/**
 * Polls `path` with GET and returns `{ data, error, ms }`. Refetches every `seconds`, and soon after
 * an event of `topic`, but not while the page is hidden. On an error, the previous data is retained.
 * A null `path` polls nothing.
 */
export function usePolling(path, seconds, topic) {
  const [result, setResult] = useState({});
  useEffect(() => {
    if (!path) return;
    let timer;
    let dueMs = Infinity;
    let isCancelled = false;
    const schedule = (delayMs) => {
      if (isCancelled || dueMs <= Date.now() + delayMs) return;
      clearTimeout(timer);
      dueMs = Date.now() + delayMs;
      timer = setTimeout(refresh, delayMs);
    };
    const refresh = async () => {
      dueMs = Infinity;
      if (!document.hidden) {
        const startMs = performance.now();
        const next = await send("GET", path).then((response) => response.json()).then(
          (data) => () => ({ data, ms: performance.now() - startMs }),
          (error) => (last) => ({ data: last.data, error }),
        );
        if (!isCancelled) setResult(next);
      }
      schedule(seconds * 1000);
    };
    const refreshNow = () => schedule(0);
    const unsubscribe = subscribe((event) => event.topic === topic && schedule(REFETCH_DELAY_MS));
    document.addEventListener("visibilitychange", refreshNow);
    refreshNow();
    return () => {
      isCancelled = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", refreshNow);
      unsubscribe();
    };
  }, [path]);
  return result;
}
