// Client for the node's public API: requests, streams, events and sign-in.
import { useEffect, useLayoutEffect, useState } from "./preact.js";

/** Returns the URL of a path of the node, such as `/docs`. A reverse proxy may serve the node below a prefix. */
export const nodeUrl = (path = "") => new URL("..", import.meta.url).href.slice(0, -1) + path;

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
    // A provider's 401 is about the node's key there, and no reason to sign in again.
    const isFromProvider = [code, body.error?.bizra?.code].includes("PROVIDER_ERROR");
    Object.assign(this, { status: isFromProvider && status === 401 ? 502 : status, code, details, body });
  }
}

/** Storage key of the credential: the node's token or an API key. */
const STORAGE_KEY = "bizra-token";
const API_KEY_PREFIX = "bizra-key-";
/** Prefix of the codes in the owner's sign-in links. */
const OWNER_LINK_PREFIX = "bizra-owner-";
let credential = sessionStorage.getItem(STORAGE_KEY) ?? localStorage.getItem(STORAGE_KEY);

const isApiKey = (secret) => Boolean(secret?.startsWith(API_KEY_PREFIX));

/**
 * The current user: `{ role, isOwner, isGuest, savesChats, name, keyLabel, mayManageKeys, isSignedIn, usesMemory }`, or
 * null without access. `role` is "owner", "account" or "guest", and `name` is the account's name, or else the role.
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
    signInPrompt.set({ title, close });
  });
  if (reason) signInPrompt.set({ ...signInPrompt.get(), reason });
  return pendingSignIn;
}

/** Returns the user of `secret`, which may be null. Throws the node's reason if it grants no access. */
async function identify(secret) {
  const { role, account: status, key, may_manage_keys: mayManageKeys } = await (await request(secret, "GET", "/api/v1/session")).json();
  // A node that serves this address without a credential may ignore a wrong one.
  if (secret && role !== (isApiKey(secret) ? "account" : "owner")) throw new NodeError(401, { error: "invalid token or API key; copy it again" });
  return {
    role,
    isOwner: role === "owner",
    isGuest: role === "guest",
    // Everybody on a mapped network shares its account, and would read the chats that were saved there.
    savesChats: role === "owner" || Boolean(secret),
    name: status?.name ?? role,
    keyLabel: key,
    mayManageKeys,
    isSignedIn: Boolean(secret),
    usesMemory: Boolean(status?.limits.memory),
  };
}

/** Removes this page's entries. Behind a proxy, other applications may share the origin. */
function clearOwnEntries(storage) {
  for (const key of Object.keys(storage)) if (key.startsWith("bizra-")) storage.removeItem(key);
}

/** Removes the credential and everything else that the page stored for its user, such as the last model. */
function forgetCredential() {
  clearOwnEntries(sessionStorage);
  clearOwnEntries(localStorage);
}

function storeCredential(secret, isRemembered) {
  forgetCredential();
  (isRemembered ? localStorage : sessionStorage).setItem(STORAGE_KEY, secret);
}

/** Continues as `user` with `secret`. */
async function switchTo(secret, user) {
  // The views hold data of the previous user. A guest's chat goes to whoever signs in.
  const isSameUser = secret === credential || (shownUser?.isOwner && user.isOwner);
  if (shownUser && !shownUser.isGuest && !isSameUser) return location.reload();
  credential = secret;
  await grantAccess(user);
  signInPrompt.get()?.close(true);
}

/** Signs in, until the tab is closed unless `isRemembered`. Throws the node's reason if `secret` is not accepted. */
export async function signIn(secret, isRemembered) {
  if (!/^[!-~]+$/.test(secret)) throw new NodeError(401, { error: "This is neither an API key nor a token. Copy it again." });
  const user = await identify(secret);
  storeCredential(secret, isRemembered);
  await switchTo(secret, user);
}

/** Exchanges the code of a sign-in link, and stays signed in on this device. Throws if it is used or expired. */
export async function redeemLink(code) {
  const response = await request(null, "POST", "/api/v1/sign-in", { code }).catch((error) => {
    const advice = "This sign-in link was already used or has expired. Ask for a new one. If you are the owner, run: bizra open";
    throw error.code === "SIGN_IN_LINK_INVALID" ? new NodeError(401, { error: advice }) : error;
  });
  const { secret } = await response.json();
  // The code is spent, so keep the secret even if the next request fails.
  storeCredential(secret, true);
  await switchTo(secret, await identify(secret));
}

/** Code of a sign-in link that would replace the current sign-in, until the user has decided; or null. */
export const pendingLink = createStore(null);

/** Returns the code of a sign-in link in the address, if any, and replaces that history entry with `nextUrl`. */
function takeLinkCode(nextUrl) {
  const code = location.hash.match(/^#sign-in=(.*)/)?.[1];
  if (code !== undefined) history.replaceState(null, "", nextUrl);
  return code;
}

async function followLink(code) {
  const { isSignedIn, isOwner } = account.get() ?? {};
  // Ask before the exchange, so that a declined link still works for the person it was meant for.
  if (isSignedIn && !(isOwner && code.startsWith(OWNER_LINK_PREFIX))) return pendingLink.set(code);
  try {
    await redeemLink(code);
  } catch (error) {
    if (!account.get()) await restoreSession();
    // An owner who reloads a used link is where it would have led.
    if (!isSignedIn) promptSignIn("Sign in", error);
  }
}

/** Identifies the user, and follows the sign-in link in the address and any that is opened in this tab later. */
export function startSession() {
  const code = takeLinkCode(location.pathname + location.search);
  const restored = code === undefined || credential ? restoreSession() : Promise.resolve();
  const started = restored.then(() => code === undefined || followLink(code));
  addEventListener("hashchange", ({ oldURL }) => {
    const code = takeLinkCode(oldURL);
    if (code !== undefined) started.then(() => followLink(code));
  });
}

/** Settles when the page has the new secret of its own key, if that is being rotated. */
let rotation = Promise.resolve();

/** Runs `rotate`, which resolves to `{ secret }` for the page's own key, and stays signed in with that secret. */
export function rotateCredential(rotate) {
  const rotated = rotate().then((created) => {
    for (const storage of [sessionStorage, localStorage]) {
      if (storage.getItem(STORAGE_KEY) === credential) storage.setItem(STORAGE_KEY, created.secret);
    }
    credential = created.secret;
    return created;
  });
  rotation = rotated.catch(() => {});
  return rotated;
}

// Follow another tab that rotates this tab's key, or that signs in while this one has not: `bizra open` opens a new tab.
addEventListener("storage", ({ key, oldValue, newValue: secret }) => {
  if (key !== STORAGE_KEY || !secret || oldValue !== credential) return;
  if (credential) credential = secret;
  identify(secret).then((user) => switchTo(secret, user), () => {});
});

/** Whether the page is unloading after a sign-out, in which case no unsaved-work warning is shown. */
export let hasSignedOut = false;

function endSession() {
  hasSignedOut = true;
  credential = null;
  forgetCredential();
  location.replace(nodeUrl("/"));
}

const signOuts = new BroadcastChannel("bizra-sign-out");
signOuts.onmessage = () => credential && endSession();

/** Signs out in all tabs of this browser. */
export function signOut() {
  signOuts.postMessage(null);
  endSession();
}

/** The last user who had access, whose data the views may still hold. */
let shownUser = null;

async function grantAccess(user) {
  shownUser = user;
  accessError.set(null);
  account.set(user);
  // API keys cannot subscribe to events. A retried call may emit events, so reconnect first.
  if (user.role === "account") disconnect();
  else await connect();
}

function denyAccess(error) {
  account.set(null);
  accessError.set(error);
  disconnect();
  if (error.status !== 401) return;
  // Another tab may have stored a credential that works.
  if ([null, credential].includes(localStorage.getItem(STORAGE_KEY))) clearOwnEntries(localStorage);
  clearOwnEntries(sessionStorage);
  promptSignIn("Sign in", credential && error);
}

/** Identifies the user by the stored credential, and asks for one if the node requires it. */
export async function restoreSession() {
  try {
    await grantAccess(await identify(credential));
  } catch (error) {
    // The credential may be that of an earlier node at this address, which must not lock out a guest.
    const visitor = error.status === 401 && credential && !shownUser && await identify(null).catch(() => null);
    if (!visitor?.isGuest) return denyAccess(error);
    credential = null;
    forgetCredential();
    await grantAccess(visitor);
  }
}

/** Ends access if the node no longer accepts the user: the key was revoked or has expired, or guests are no longer served. */
async function checkAccess() {
  const secret = credential;
  const error = await identify(secret).then(() => null, (error) => error);
  await rotation;
  if (error?.status === 401 && secret === credential && account.get()) denyAccess(error);
}

async function request(secret, method, path, body, signal, extraHeaders) {
  const headers = { ...extraHeaders };
  if (secret) headers.authorization = `Bearer ${secret}`;
  if (body !== undefined) headers["content-type"] = "application/json";
  let response;
  try {
    // A deletion must arrive even if the page is being closed.
    response = await fetch(nodeUrl(path), { method, headers, signal, keepalive: method === "DELETE", body: JSON.stringify(body) });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new NodeError(0, { error: "The node is not responding." });
  }
  if (response.ok) return response;
  throw new NodeError(response.status, await response.json().catch(() => ({})));
}

/** Sends a request in the background: unlike `sendInteractive`, it never asks for the token. */
export async function send(method, path, body, signal, headers) {
  const secret = credential;
  try {
    return await request(secret, method, path, body, signal, headers);
  } catch (error) {
    if (error.status === 401 && secret !== credential) return send(method, path, body, signal, headers);
    // Not awaited, because the check waits for a rotation, which may be this request.
    if (error.status === 401 && account.get()) checkAccess();
    throw error;
  }
}

/** Sends a user-initiated request. If it needs a sign-in, asks for one and retries. */
export async function sendInteractive(method, path, body, signal, headers) {
  for (;;) {
    try {
      return await send(method, path, body, signal, headers);
    } catch (error) {
      const needsToken = error.status === 401 && !isApiKey(credential);
      if (!needsToken || !(await promptSignIn("Sign in to continue", credential && error))) throw error;
    }
  }
}

/** Silence after which a stream counts as broken. The node sends at least a comment each second. */
const SILENCE_MAX_MS = 20_000;

/** Yields the JSON of each server-sent event of a response, up to `[DONE]`. `onComment` gets each comment that has a text. */
export async function* readSseEvents(response, onComment) {
  // Not every browser can iterate over a stream with `for await`.
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    // A phone that wakes up may never learn that its connection is gone.
    const timer = setTimeout(() => reader.cancel(), SILENCE_MAX_MS);
    const { value, done } = await reader.read().finally(() => clearTimeout(timer));
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (line === "data: [DONE]") return;
      if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
      else if (/^: ./.test(line)) onComment?.(line.slice(2));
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

function disconnect() {
  clearTimeout(reconnectTimer);
  if (!socket) return;
  socket.onclose = null;
  socket.close();
}

/** Opens the socket, replacing any previous one. Resolves when it has subscribed, or has failed. */
function connect() {
  disconnect();
  const protocols = ["bizra.json"];
  if (credential) protocols.push(`bizra.bearer.${credential}`);
  socket = new WebSocket(nodeUrl("/api/v1/ws").replace("http", "ws"), protocols);
  socket.onopen = () => {
    for (const topic of ["actors", "models", "findings", ...shownUser.isOwner ? ["envelopes", "federation", "consensus"] : []]) {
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
