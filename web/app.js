// App shell: shows one view at a time, selected by the URL fragment.
import { html, render, useEffect, useState } from "./preact.js";
import { account, restoreSession, usePolling } from "./node.js";
import { AccountButton, SignInDialog, SignedOut } from "./account.js";
import { Actors } from "./actors.js";
import { Envelopes } from "./envelopes.js";
import { useAlerts } from "./findings.js";
import { COLOURS, Health } from "./health.js";
import { Keys } from "./keys.js";
import { Federation } from "./machines.js";
import { Memory } from "./memory.js";
import { Models } from "./models.js";
import { ProofDialog } from "./proof.js";
import { Chat } from "./talk.js";
import { Usage } from "./usage.js";
import { StatusDot } from "./words.js";

/** Views by URL fragment, in the order of the navigation. Users with an API key see only those `isForKeys`. */
const VIEWS = {
  talk: { title: "Chat", component: Chat, isForKeys: true },
  memory: { title: "Memory", component: Memory, isForKeys: true },
  models: { title: "Models", component: Models },
  keys: { title: "API keys", component: Keys },
  usage: { title: "Usage", component: Usage, isForKeys: true },
  envelopes: { title: "Envelopes", component: Envelopes, isForKeys: true },
  machines: { title: "Federation", component: Federation },
  actors: { title: "Actors", component: Actors },
  health: { title: "Health", component: Health },
};

/** Returns the segments of the URL fragment: the view, and optionally an item within it. */
function useFragment() {
  const [fragment, setFragment] = useState(location.hash);
  useEffect(() => {
    addEventListener("hashchange", () => setFragment(location.hash));
    setFragment(location.hash);
  }, []);
  return fragment.slice(1).split("/");
}

function App() {
  const [requested, item] = useFragment();
  const user = account.use();
  const allowed = Object.keys(VIEWS).filter((it) => user && (user.isOwner || VIEWS[it].isForKeys));
  const view = allowed.includes(requested) ? requested : "talk";
  const { title, component } = VIEWS[view];
  // The 503 body of an unhealthy node has the same keys as a healthy response.
  const { data, error } = usePolling("/api/v1/health", 2, "actors");
  const findings = useAlerts();
  const health = error ? error.body : data;
  useEffect(() => {
    restoreSession();
  }, []);
  useEffect(() => {
    document.title = `${title} \u00b7 bizra`;
  }, [title]);
  const status = html`<${StatusDot} state=${error?.status === 0 ? "bad" : COLOURS[health?.status] ?? ""} />${error?.status === 0 ? "unreachable" : health?.status}${findings.length > 0 && `, ${findings.length} to review`}`;
  // Without "./", accessibility checkers take a link that is scrolled out of the navigation for a broken skip link.
  return html`
    <header>
      <a class="brand" href="#talk">bizra</a>
      <nav aria-label="Views">
        ${allowed.filter((it) => it !== "health").map((it) => html`<a href="./#${it}" aria-current=${it === view ? "page" : null}>${VIEWS[it].title}</a>`)}
      </nav>
      ${user?.isOwner
        ? html`<a class="status" href="#health" aria-current=${view === "health" ? "page" : null}>${status}</a>`
        : html`<span class="status">${status}</span>`}
      <${AccountButton} />
    </header>
    <main class=${view}>
      ${user ? html`<${component} health=${health} findings=${findings} item=${item} />` : html`<${SignedOut} />`}
    </main>
    <${ProofDialog} />
    <${SignInDialog} />`;
}

render(html`<${App} />`, document.body);
