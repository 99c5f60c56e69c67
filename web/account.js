// Sign-in with an API key, the node's token or a sign-in link.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { FormDialog } from "./controls.js";
import { exportChat, hasUnsavedWork, unsavedChats } from "./conversation.js";
import { accessError, account, pendingLink, redeemLink, restoreSession, promptSignIn, signIn, signInPrompt, signOut } from "./node.js";
import { ErrorMessage } from "./words.js";

/** Offers to export the conversations that could not be saved, while the user has no access to the chat. */
function UnsavedChats() {
  const chats = unsavedChats.use().map((it) => it.get());
  return !account.get() && chats.map(({ id, title }) => html`<p class="notice actions">
    <span>Not saved: <bdi>${title}</bdi></span>
    <button type="button" onClick=${() => exportChat(id, "md")}>Export</button>
  </p>`);
}

function confirmSignOut() {
  if (!hasUnsavedWork() || confirm("Some messages are not saved and will be lost. Sign out anyway?")) signOut();
}

function SignInForm({ title, reason, close }) {
  const [error, setError] = useState(null);
  useLayoutEffect(() => setError(reason), [reason]);
  const submit = (event) => {
    event.preventDefault();
    const { secret, remember } = event.target.elements;
    signIn(secret.value.trim(), remember.checked).catch(setError);
  };
  return html`<form onSubmit=${submit}>
    <h2 id="sign-in-title">${title}</h2>
    <p>Open your invitation link, or enter your API key. If you are the owner, run <code>bizra open</code> on the node's machine, or enter the token that <code>bizra token</code> prints.</p>
    <input name="secret" type="password" required autocomplete="current-password" aria-label="API key or token" placeholder="API key or token" />
    <label class="check"><input name="remember" type="checkbox" />Stay signed in on this device</label>
    <${ErrorMessage} error=${error} />
    <${UnsavedChats} />
    <p class="actions">
      <button type="button" onClick=${() => close(false)}>Cancel</button>
      <button class="main">Continue</button>
    </p>
  </form>`;
}

export function SignInDialog() {
  const prompt = signInPrompt.use();
  const dialog = useRef();
  useLayoutEffect(() => {
    if (prompt) dialog.current.showModal();
    else dialog.current.close();
  }, [prompt]);
  return html`<dialog ref=${dialog} onCancel=${() => prompt?.close(false)} aria-labelledby="sign-in-title">
    ${prompt && html`<${SignInForm} ...${prompt} />`}
  </dialog>`;
}

/** Asks before a sign-in link replaces the current sign-in. */
export function LinkDialog() {
  const code = pendingLink.use();
  const close = () => pendingLink.set(null);
  return code !== null && html`<${FormDialog} key=${code} title="Use this sign-in link?" verb="Use the link" isDestructive onSubmit=${() => redeemLink(code).then(close)} onClose=${close}>
    <p>This browser is signed in as <strong>${account.get()?.name}</strong>, and the link would replace that sign-in. If you cancel, the link stays unused.</p>
  <//>`;
}

/** Name of the user, with a button to sign in or out. */
export function AccountButton() {
  const user = account.use();
  if (!user) return null;
  return html`<span class="account">
    ${!user.isGuest && html`<strong>${user.name}</strong>`}
    ${user.isSignedIn ? html`<button onClick=${confirmSignOut}>Sign out</button>` : html`<button onClick=${() => promptSignIn()}>Sign in</button>`}
  </span>`;
}

/** Stands in for a view that a guest cannot use. */
export const SignInOffer = () => html`<section class="empty">
  <h1>Sign in to see this</h1>
  <p>Run <code>bizra open</code> on the node's machine to sign in as its owner.</p>
  <p class="actions"><button class="main" onClick=${() => promptSignIn()}>Enter a token</button></p>
</section>`;

/** Content of the page while it has no access. */
export function SignedOut() {
  const error = accessError.use();
  if (!error) return null;
  const needsSignIn = error.status === 401;
  return html`<section class="empty">
    <h1>${needsSignIn ? "Sign in to use this node" : "The node is not available"}</h1>
    ${!needsSignIn && html`<${ErrorMessage} error=${error} />`}
    <${UnsavedChats} />
    <p class="actions">
      <button class="main" onClick=${needsSignIn ? () => promptSignIn() : restoreSession}>${needsSignIn ? "Sign in" : "Try again"}</button>
    </p>
  </section>`;
}
