// Models view: pull, unload and remove models, and see those of other backends.
import { html } from "./preact.js";
import { ActionButton, ConfirmButton, useAction } from "./controls.js";
import { sendInteractive, refetch, createStore, usePolling } from "./node.js";
import { StatusDot, ErrorMessage, formatBytes, formatParameterCount } from "./words.js";

const post = (path, body) => sendInteractive("POST", path, body).then(() => refetch("models"));
const pull = (name) => post("/api/v1/models/pull", { name });

/** Ids of the failed pulls that the user has dismissed. The node lists them until it restarts. */
const dismissed = createStore([]);

const isInstalled = ({ state }) => state === "installed" || state === "loaded";
const isUnfinished = (pull) => pull?.state === "queued" || pull?.state === "running";

const Row = ({ name, about, facts, error, children }) => html`<li class="row model">
  <div>
    <strong>${name}</strong>
    ${about && html`<p>${about}</p>`}
    <p class="quiet">${facts.filter(Boolean).join(" \u00b7 ")}</p>
    <${ErrorMessage} error=${error} />
  </div>
  <div class="actions">${children}</div>
</li>`;

/** Confirms and removes a model's files. `model` is an entry of the model store. */
function Remove({ model: { name, state, bytes_on_disk: bytes } }) {
  // Forced, because the user has confirmed, and the model may have been loaded since the last poll.
  const remove = () => post("/api/v1/models/remove", { name, force: true });
  return html`<${ConfirmButton} verb="Remove" subject=${name} action=${remove}>
    ${state === "loaded" && "The model is loaded, and may be in use. "}Its files (${formatBytes(bytes)}) are deleted from the node's model store. You can pull or import it again later.
  <//>`;
}

/** A model that the router lists (`served`), that the store has installed (`stored`), or both. */
function Model({ served, stored }) {
  const { name, parameters, quantization, context_length: context } = served ?? stored;
  const isLoaded = served?.loaded ?? stored.state === "loaded";
  const [colour, state] = isLoaded ? ["good", "loaded"] : served?.available === false ? ["warn", "unavailable"] : ["", "not loaded"];
  const unload = () => post("/api/generate", { model: name, keep_alive: 0 });
  return html`<${Row} name=${name} about=${served?.note} facts=${[
    stored ? formatBytes(stored.bytes) : `backend ${served.backend}`,
    parameters && `${formatParameterCount(parameters)} parameters`,
    quantization,
    context && `context window of ${context.toLocaleString()} tokens`,
    (served ?? stored).capabilities.join(", "),
  ]}>
    <span class="state"><${StatusDot} state=${colour} />${state}</span>
    ${served?.loaded && served.tier !== "Pool" && html`<${ActionButton} verb="Unload" subject=${name} action=${unload} />`}
    ${stored && html`<${Remove} model=${stored} />`}
  <//>`;
}

const STAGES = { pausing: "waiting to retry" };

function Progress({ pull: { id, name, stage, bytes, total } }) {
  return html`
    <label class="progress">
      <span>${STAGES[stage] ?? stage ?? "waiting"}${total > 0 && `, ${formatBytes(bytes)} of ${formatBytes(total)}`}</span>
      ${total > 0 ? html`<progress key="known" max=${total} value=${bytes} />` : html`<progress key="unknown" />`}
    </label>
    <${ActionButton} verb="Cancel" subject="the pull of ${name}" action=${() => post(`/api/v1/models/pulls/${id}/cancel`)} />`;
}

/** A model that is not installed, with its `latest` pull if it has one. */
function Pullable({ model, latest }) {
  const { name, state } = model;
  const verb = { partial: "Resume", cached: "Link" }[state] ?? (latest?.state === "failed" ? "Retry" : "Pull");
  const isPulling = isUnfinished(latest);
  return html`<${Row} name=${name} about=${model.description} error=${latest?.reason && latest.state !== "cancelled" && { message: latest.reason }} facts=${[
    model.bytes > 0 && formatBytes(model.bytes),
    model.memory_bytes && `needs ${formatBytes(model.memory_bytes)} of memory`,
    model.licence,
    model.capabilities?.join(", "),
    model.tried === false && "not tested by this project",
    latest?.state === "cancelled" && "cancelled",
    !isPulling && { partial: `${formatBytes(model.bytes_on_disk)} downloaded`, damaged: "its file is damaged", missing: "its file is missing" }[state],
  ]}>
    ${isPulling ? html`<${Progress} pull=${latest} />` : html`<${ActionButton} verb=${verb} subject=${name} action=${() => pull(name)} />`}
    ${latest?.state === "failed" && html`<button aria-label="Dismiss the error of ${name}" onClick=${() => dismissed.set([...dismissed.get(), latest.id])}>Dismiss</button>`}
    ${!isPulling && ["partial", "damaged", "missing"].includes(state) && html`<${Remove} model=${model} />`}
  <//>`;
}

/** Turns `OWNER/REPO`, or the address of a repository's page, into a model name. */
function modelName(text) {
  const [, repository] = text.match(/^(?:(?:https?:\/\/)?(?:huggingface|hf)\.co\/)?([\w-][\w.-]*\/[\w.-]+(?::[\w.-]+)?)(?:\/tree\/main)?\/?$/) ?? [];
  return repository && !/^(hf|huggingface)\.co\//.test(repository) ? `hf.co/${repository}` : text;
}

function PullByName({ freeBytes }) {
  const [run, { isBusy, error }] = useAction(async (form) => {
    await pull(modelName(form.elements.model.value.trim()));
    form.reset();
  });
  const submit = (event) => {
    event.preventDefault();
    run(event.target);
  };
  return html`<form class="pull" onSubmit=${submit}>
    <div class="toolbar">
      <input name="model" aria-label="Model to pull" placeholder="hf.co/OWNER/REPO[:QUANT]" required autocomplete="off" autocapitalize="none" spellcheck=${false} />
      <button class="main" aria-busy=${Boolean(isBusy)}>Pull</button>
    </div>
    <p class="quiet">Enter a repository on Hugging Face, or choose from the catalogue below.${freeBytes != null && ` ${formatBytes(freeBytes)} of disk space is free.`}</p>
    <${ErrorMessage} error=${error} />
  </form>`;
}

const Group = ({ title, children }) => children.length > 0 && html`<h2>${title}</h2><ul aria-label=${title}>${children}</ul>`;

export function Models() {
  const router = usePolling("/api/v1/inference/models", 5, "models");
  const store = usePolling("/api/v1/models", 5, "models");
  const served = router.data?.models ?? [];
  const { models = [], pulls = [], free_bytes: freeBytes } = store.data ?? {};
  const installed = models.filter(isInstalled);
  const servedAs = (stored) => served.find((it) => it.tier === "Edge" && it.name === stored.name);
  const hidden = dismissed.use();
  const latestPull = (name) => {
    const latest = pulls.find((it) => it.name === name);
    return hidden.includes(latest?.id) ? undefined : latest;
  };
  // A pull by name has no entry in the model store until its first bytes arrive, and none if it fails earlier.
  const unlisted = pulls.filter((it) => it === latestPull(it.name) && !["done", "cancelled"].includes(it.state) && !models.some(({ name }) => name === it.name));
  const pullable = [...unlisted.map(({ name, total }) => ({ name, bytes: total })), ...models.filter((it) => !isInstalled(it))];
  const isStarted = ({ name, state }) => !["available", "cached"].includes(state) || isUnfinished(latestPull(name)) || latestPull(name)?.state === "failed";
  const rows = (subset) => subset.map((it) => html`<${Pullable} key=${it.name} model=${it} latest=${latestPull(it.name)} />`);
  return html`<section>
    <h1>Models</h1>
    <${PullByName} freeBytes=${freeBytes} />
    <${ErrorMessage} error=${router.error ?? store.error} />
    <${Group} title="Downloads">${rows(pullable.filter(isStarted))}<//>
    <${Group} title="Installed">${installed.map((it) => html`<${Model} key=${it.name} stored=${it} served=${servedAs(it)} />`)}<//>
    <${Group} title="Other available models">
      ${served.filter((it) => !installed.some((stored) => servedAs(stored) === it)).map((it) => html`<${Model} key=${`${it.backend} ${it.name}`} served=${it} />`)}
    <//>
    <${Group} title="Catalogue">${rows(pullable.filter((it) => !isStarted(it)))}<//>
  </section>`;
}
