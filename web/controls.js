// Dialogs, buttons and form fields of the management views.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { ErrorMessage } from "./words.js";

/** Returns `[run, { isBusy, error }]`. `run` calls the async `action`, unless the previous call is still running. */
export function useAction(action) {
  const [state, setState] = useState({});
  const run = async (...args) => {
    if (state.isBusy) return;
    setState({ isBusy: true });
    try {
      await action(...args);
      setState({});
    } catch (error) {
      setState({ error });
    }
  };
  return [run, state];
}

/** Modal dialog that is open as long as it is rendered. */
export function Modal({ title, onClose, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    // Closing returns the focus to the button that opened the dialog; mere removal would not.
    return () => element.close();
  }, []);
  // The close event fires late, when the next dialog may already be open.
  const closed = (event) => event.target.isConnected && onClose();
  return html`<dialog ref=${dialog} class="modal" aria-label=${title} onClose=${closed}><h2>${title}</h2>${children}</dialog>`;
}

/** Dialog with a form. `onSubmit` gets the `FormData`; if it throws, the error is shown beside the user's input. */
export function FormDialog({ title, verb, isDestructive, onSubmit, onClose, children }) {
  const [run, { isBusy, error }] = useAction(onSubmit);
  const submit = (event) => {
    event.preventDefault();
    run(new FormData(event.target));
  };
  return html`<${Modal} title=${title} onClose=${onClose}>
    <form onSubmit=${submit}>
      ${children}
      <div class="footer">
        <${ErrorMessage} error=${error} />
        <p class="actions">
          <button type="button" autofocus=${isDestructive} onClick=${onClose}>Cancel</button>
          <button class=${isDestructive ? "destructive" : "main"} aria-busy=${Boolean(isBusy)}>${verb}</button>
        </p>
      </div>
    </form>
  <//>`;
}

/** Button that runs the async `action`, and shows its error. `subject` completes its name for screen readers. */
export function ActionButton({ verb, subject, action }) {
  const [run, { isBusy, error }] = useAction(action);
  return html`<button aria-label=${subject && `${verb} ${subject}`} aria-busy=${Boolean(isBusy)} onClick=${() => run()}>${verb}</button>
    <${ErrorMessage} error=${error} />`;
}

/** Button that runs the async `action` after a confirmation, in which `children` explain the consequences. */
export function ConfirmButton({ verb, subject, action, children }) {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  return html`<button class="danger" aria-label="${verb} ${subject}" onClick=${() => setOpen(true)}>${verb}</button>
    ${isOpen && html`<${FormDialog} title="${verb} ${subject}?" verb=${verb} isDestructive onSubmit=${() => action().then(close)} onClose=${close}>
      <p>${children}</p>
    <//>`}`;
}

/** Labelled form control, with an optional hint below it. */
export const Field = ({ label, hint, children }) => html`<label class="field">
  <span>${label}</span>${children}${hint && html`<small>${hint}</small>`}
</label>`;

/** Fields for the budgets in money of `limits`. */
export const UsdFields = ({ limits, placeholder }) => ["day", "month"].map((period) => html`<${Field} label="Dollars per ${period}" hint="At cloud providers (UTC)">
  <input name="usd_per_${period}" type="number" min="0" max="1000000" step="any" placeholder=${placeholder} defaultValue=${limits[`usd_per_${period}`] ?? ""} />
<//>`);

/** Labelled checkbox. */
export const Checkbox = ({ children, ...input }) => html`<label class="check"><input type="checkbox" ...${input} /><span>${children}</span></label>`;

/** Text to paste elsewhere, with a button that copies it. `subject` completes the button's name for screen readers. */
export function Copyable({ text, subject }) {
  const code = useRef();
  const [copied, setCopied] = useState(null);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(text);
    } catch {
      // Browsers offer the clipboard API only over HTTPS and on localhost.
      getSelection().selectAllChildren(code.current);
      if (document.execCommand("copy")) setCopied(text);
    }
  };
  const verb = copied === text ? "Copied" : "Copy";
  return html`<div class="copyable">
    <code ref=${code}>${text}</code>
    <button type="button" aria-label="${verb} ${subject}" onClick=${copy}>${verb}</button>
  </div>`;
}
