// Envelope dialog: validity, gate verdicts and download.
import { html, useEffect, useLayoutEffect, useRef, useState } from "./preact.js";
import { act, shared } from "./node.js";
import { Dot, Facts, Problem, download } from "./words.js";

/** Verifies an envelope on the node, and checks that its payload matches `text`, if given. */
export async function check(envelope, text) {
  const response = await act("POST", "/api/v1/pci/envelope/verify?fresh=false", envelope);
  const report = await response.json();
  if (!report.valid || text === undefined || (envelope.payload.text ?? "") === text) return report;
  return { ...report, valid: false, error: "The text on this page is not the one that was signed." };
}

/**
 * Downloads an answer as a bundle, which `bizra envelope verify` checks without a node. `response` is the node's
 * `bizra` field or just `{ envelope }`; with `request`, the bundle has the question.
 */
export async function save(response, request) {
  const { id } = response.envelope;
  const exported = await act("POST", `/api/v1/pci/envelope/${id}/bundle`, { response, request });
  download(`${id}.json`, "application/json", JSON.stringify(await exported.json(), null, 2));
}

const shown = shared(null);

/** Opens an envelope in a dialog. */
export const show = (envelope, text) => shown.set({ envelope, text });

const CONTENTS = { input: "Question", output: "Answer", system: "Instructions", history: "Earlier messages", calls: "Tool calls" };

/** Lists the `[gate, hasPassed]` pairs of a summary, or of the full receipt that refusals and old envelopes have. */
function verdicts({ gates, passed, failed = [] }) {
  if (gates) return gates.filter((it) => it.passed || it.code).map((it) => [it.gate, it.passed]);
  return [...passed.map((gate) => [gate, true]), ...failed.map((gate) => [gate, false])];
}

const Receipt = ({ content, receipt }) => html`<tbody>
  <tr><th colspan="2" scope="rowgroup">${CONTENTS[content] ?? content}</th></tr>
  ${verdicts(receipt).map(([gate, hasPassed]) => html`<tr>
    <td>${gate}</td>
    <td><${Dot} state=${hasPassed ? "good" : "warn"} />${hasPassed ? "passed" : "not met"}</td>
  </tr>`)}
</tbody>`;

function Proof({ envelope, text }) {
  const [{ report, error }, setReport] = useState({});
  useEffect(() => {
    check(envelope, text).then((report) => setReport({ report }), (error) => setReport({ error }));
  }, [envelope]);
  const age = report?.checks.find(({ check, passed }) => check === "time" && passed)?.detail;
  const gates = Object.entries(envelope.gates ?? {}).filter(([, receipt]) => receipt);
  return html`
    <h2 tabindex="-1" autofocus>${report ? html`<${Dot} state=${report.valid ? "good" : "bad"} />${report.valid ? "Valid proof" : "Not valid"}` : "Checking"}</h2>
    <${Problem} error=${error ?? (report?.error && { message: report.error })} />
    <ul class="checks">${report?.checks.map(({ check, passed }) => html`<li><${Dot} state=${passed ? "good" : "bad"} />${check.replace("_", " ")}</li>`)}</ul>
    <${Facts} of=${[
      ["Issued", [new Date(envelope.timestamp).toLocaleString(), age].filter(Boolean).join(", ")],
      ["Signed by", html`<code>${envelope.sender}</code>`],
      ["Model", envelope.payload?.model],
      ["Served as", envelope.payload?.served_model],
      ["Text", envelope.payload?.text],
    ]} />
    ${gates.length > 0 && html`<table>${gates.map(([content, receipt]) => html`<${Receipt} content=${content} receipt=${receipt} />`)}</table>`}
    <p class="quiet">A proof does not show that the answer is true. Anybody can check the saved file, without this node: <a href="/verify" target="_blank">in a browser</a>, or with <code>bizra envelope verify FILE</code></p>`;
}

export function ProofDialog() {
  const open = shown.use();
  const dialog = useRef();
  const [error, setError] = useState(null);
  useLayoutEffect(() => {
    setError(null);
    if (open) dialog.current.showModal();
  }, [open]);
  return html`<dialog ref=${dialog} onClose=${() => shown.set(null)} aria-label="Proof">
    ${open && html`<${Proof} ...${open} />
      <${Problem} error=${error} />
      <form method="dialog" class="actions">
        <button type="button" onClick=${() => save({ envelope: open.envelope }).catch(setError)}>Save without the question</button>
        <button class="main">Close</button>
      </form>`}
  </dialog>`;
}
