// Envelope dialog: validity, gate verdicts and download.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./preact.js";
import { account, sendInteractive, createStore } from "./node.js";
import { StatusDot, DefinitionList, ErrorMessage, download } from "./words.js";

/** Verifies an envelope on the node, and checks that its payload matches `text`, if given. */
export async function verifyEnvelope(envelope, text) {
  const response = await sendInteractive("POST", "/api/v1/pci/envelope/verify?fresh=false", envelope);
  const report = await response.json();
  if (!report.valid || text === undefined || (envelope.payload.text ?? "") === text) return report;
  return { ...report, valid: false, error: "The text on this page is not the one that was signed." };
}

/**
 * Downloads an answer as a bundle, which `bizra envelope verify` checks without a node. `response` is the node's
 * `bizra` field or just `{ envelope }`; with `request`, the bundle has the question.
 */
export async function downloadBundle(response, request) {
  const { id } = response.envelope;
  const exported = await sendInteractive("POST", `/api/v1/pci/envelope/${id}/bundle`, { response, request });
  download(`${id}.json`, "application/json", JSON.stringify(await exported.json(), null, 2));
}

const openProof = createStore(null);

/** Opens an envelope in a dialog. */
export const showProof = (envelope, text) => openProof.set({ envelope, text });

const CONTENT_LABELS = { input: "Question", output: "Answer", system: "Instructions", history: "Earlier messages", calls: "Tool calls" };

/** Lists the `[gate, hasPassed]` pairs of a summary, or of the full receipt that refusals and old envelopes have. */
function verdicts({ gates, passed, failed = [] }) {
  if (gates) return gates.filter((it) => it.passed || it.code).map((it) => [it.gate, it.passed]);
  return [...passed.map((gate) => [gate, true]), ...failed.map((gate) => [gate, false])];
}

const Receipt = ({ content, receipt }) => html`<tbody>
  <tr><th colspan="2" scope="rowgroup">${CONTENT_LABELS[content] ?? content}</th></tr>
  ${verdicts(receipt).map(([gate, hasPassed]) => html`<tr>
    <td>${gate}</td>
    <td><${StatusDot} state=${hasPassed ? "good" : "warn"} />${hasPassed ? "passed" : "not met"}</td>
  </tr>`)}
</tbody>`;

function Proof({ envelope, text }) {
  const [{ report, error }, setReport] = useState({});
  useEffect(() => {
    verifyEnvelope(envelope, text).then((report) => setReport({ report }), (error) => setReport({ error }));
  }, [envelope]);
  const age = report?.checks.find(({ check, passed }) => check === "time" && passed)?.detail;
  const gates = Object.entries(envelope.gates ?? {}).filter(([, receipt]) => receipt);
  return html`
    <h2 tabindex="-1" autofocus>${report ? html`<${StatusDot} state=${report.valid ? "good" : "bad"} />${report.valid ? "Valid proof" : "Not valid"}` : "Checking"}</h2>
    <${ErrorMessage} error=${error ?? (report?.error && { message: report.error })} />
    <ul class="checks">${report?.checks.map(({ check, passed }) => html`<li><${StatusDot} state=${passed ? "good" : "bad"} />${check.replace("_", " ")}</li>`)}</ul>
    <${DefinitionList} of=${[
      ["Issued", [new Date(envelope.timestamp).toLocaleString(), age].filter(Boolean).join(", ")],
      ["Signed by", html`<code>${envelope.sender}</code>`],
      ["Model", envelope.payload?.model],
      ["Served as", envelope.payload?.served_model],
      ["Text", envelope.payload?.text],
    ]} />
    ${gates.length > 0 && account.get()?.isOwner && html`<table>${gates.map(([content, receipt]) => html`<${Receipt} content=${content} receipt=${receipt} />`)}</table>`}
    <p class="quiet">A proof does not show that the answer is true. Anybody can check the saved file, without this node: <a href="verify" target="_blank">in a browser</a>, or with <code>bizra envelope verify FILE</code></p>`;
}

export function ProofDialog() {
  const open = openProof.use();
  const dialog = useRef();
  const [error, setError] = useState(null);
  useLayoutEffect(() => {
    setError(null);
    if (open) dialog.current.showModal();
  }, [open]);
  return html`<dialog ref=${dialog} onClose=${() => openProof.set(null)} aria-label="Proof">
    ${open && html`<${Proof} ...${open} />
      <${ErrorMessage} error=${error} />
      <form method="dialog" class="actions">
        <button type="button" onClick=${() => downloadBundle({ envelope: open.envelope }).catch(setError)}>Save without the question</button>
        <button class="main">Close</button>
      </form>`}
  </dialog>`;
}
