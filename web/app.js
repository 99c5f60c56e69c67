// App shell: shows one view at a time, selected by the URL fragment.
import { html, render, useEffect, useState } from "./preact.js";
import { account, startSession, usePolling } from "./node.js";
import { AccountButton, LinkDialog, SignInDialog, SignInOffer, SignedOut } from "./account.js";
import { Actors } from "./actors.js";
import { saveUnsaved } from "./conversation.js";
import { Envelopes } from "./envelopes.js";
import { useAlerts } from "./findings.js";
import { COLOURS, Health } from "./health.js";
import { IconButton } from "./icons.js";
import { Keys } from "./keys.js";
import { Federation } from "./machines.js";
import { Memory } from "./memory.js";
import { Models } from "./models.js";
import { OwnAccount } from "./own-account.js";
import { ProofDialog } from "./proof.js";
import { Providers } from "./providers.js";
import { Requests } from "./requests.js";
import { Chat } from "./talk.js";
import { Usage } from "./usage.js";
import { StatusDot } from "./words.js";

/** Views by URL fragment, in the order of the navigation, with the roles that can use them. */
const VIEWS = {
  talk: { title: "Chat", component: Chat, roles: ["owner", "account", "guest"] },
  memory: { title: "Documents", component: Memory, roles: ["owner", "account"] },
  models: { title: "Models", component: Models, roles: ["owner"] },
  providers: { title: "Providers", component: Providers, roles: ["owner"] },
  keys: { title: "API keys", component: Keys, roles: ["owner"] },
  requests: { title: "Requests", component: Requests, roles: ["owner", "account"] },
  usage: { title: "Usage", component: Usage, roles: ["owner", "account"] },
  envelopes: { title: "Proofs", component: Envelopes, roles: ["owner", "account"] },
  account: { title: "Account", component: OwnAccount, roles: ["account"] },
  machines: { title: "Federation", component: Federation, roles: ["owner"] },
  actors: { title: "Actors", component: Actors, roles: ["owner", "guest"] },
  health: { title: "Health", component: Health, roles: ["owner", "guest"] },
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
  const allowed = Object.keys(VIEWS).filter((it) => VIEWS[it].roles.includes(user?.role));
  // A guest who follows a link to another view is most likely the owner.
  const view = allowed.includes(requested) || (user?.isGuest && Object.hasOwn(VIEWS, requested)) ? requested : "talk";
  const { title } = VIEWS[view];
  const component = allowed.includes(view) ? VIEWS[view].component : SignInOffer;
  // The 503 body of an unhealthy node has the same keys as a healthy response.
  const { data, error } = usePolling("/api/v1/health", 2, "actors");
  const findings = useAlerts();
  const [showsMenu, setShowsMenu] = useState(false);
  const health = error ? error.body : data;
  useEffect(() => {
    if (user?.savesChats) saveUnsaved();
  }, [user]);
  useEffect(() => {
    document.title = `${title} \u00b7 bizra`;
  }, [title]);
  const colour = error?.status === 0 ? "bad" : COLOURS[health?.status] ?? "";
  const status = html`<${StatusDot} state=${colour} />${error?.status === 0 ? "unreachable" : health?.status}${findings.length > 0 && `, ${findings.length} to review`}`;
  // Without "./", accessibility checkers take a link that is out of view for a broken skip link.
  return html`
    <header class=${showsMenu ? "open" : ""} onKeyDown=${(event) => event.key === "Escape" && setShowsMenu(false)}>
      <a class="brand" href="#talk">bizra</a>
      <${IconButton} icon="menu" label="Menu" class=${colour === "bad" || findings.length > 0 ? "alert" : ""} aria-expanded=${showsMenu} onClick=${() => setShowsMenu(!showsMenu)} />
      <div class="menu" onClick=${() => setShowsMenu(false)}>
        <div>
          <nav aria-label="Views">
            ${allowed.filter((it) => it !== "health").map((it) => html`<a href="./#${it}" aria-current=${it === view ? "page" : null}>${VIEWS[it].title}</a>`)}
          </nav>
          ${allowed.includes("health")
            ? html`<a class="status" href="#health" aria-current=${view === "health" ? "page" : null}>${status}</a>`
            : html`<span class="status">${status}</span>`}
          <${AccountButton} />
        </div>
      </div>
    </header>
    <main class=${view}>
      ${user ? html`<${component} health=${health} findings=${findings} item=${item} />` : html`<${SignedOut} />`}
    </main>
    <${ProofDialog} />
    <${LinkDialog} />
    <${SignInDialog} />`;
}

// First, so that no view sees the code of a sign-in link in the address.
startSession();
render(html`<${App} />`, document.body);
