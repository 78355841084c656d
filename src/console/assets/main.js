// Starts the console, and renders the page that the URL names.

import { storedToken } from "./core/api.js";
import { h, onRedraw, redraw, render, visible } from "./core/dom.js";
import { pageResources, stopPageResources } from "./core/resource.js";
import { decode, route } from "./core/router.js";
import { auth, can, finishProviderSignIn, providerSignIn, rejection, status } from "./core/session.js";
import { batchPage, batchesPage } from "./pages/batches.js";
import { failuresPage } from "./pages/failures.js";
import { flowPage } from "./pages/flow.js";
import { historyPage, historyQueuesPage } from "./pages/history.js";
import { overviewPage } from "./pages/overview.js";
import { packagePage } from "./pages/package.js";
import { packagesPage } from "./pages/packages.js";
import { queuePage } from "./pages/queue.js";
import { queuesPage } from "./pages/queues.js";
import { schedulePage, schedulesPage } from "./pages/schedules.js";
import { searchPage } from "./pages/search.js";
import { signInPage } from "./pages/sign-in.js";
import { workerPage } from "./pages/worker.js";
import { workersPage } from "./pages/workers.js";
import { hideDialogs, showDrafts } from "./ui/dialog.js";
import { onShortcut } from "./ui/keyboard.js";
import { focusMain, shell } from "./ui/shell.js";
import { empty, loaded, pageHeader } from "./ui/widgets.js";

/** @import { Page } from "./core/types.js" */

/** @type {[RegExp, (...segments: string[]) => Page][]} */
const ROUTES = [
  [/^\/$/, overviewPage],
  [/^\/queues\/?$/, queuesPage],
  [/^\/queues\/(.+?)\/packages\/(.+)$/, packagePage],
  [/^\/queues\/(.+)$/, queuePage],
  [/^\/packages\/?$/, packagesPage],
  [/^\/failures$/, failuresPage],
  [/^\/history\/?$/, historyQueuesPage],
  [/^\/history\/(.+)$/, historyPage],
  [/^\/workers\/?$/, workersPage],
  [/^\/workers\/(.+)$/, workerPage],
  [/^\/schedules\/?$/, schedulesPage],
  [/^\/schedules\/(.+)$/, schedulePage],
  [/^\/batches\/?$/, batchesPage],
  [/^\/batches\/(.+)$/, batchPage],
  [/^\/flow$/, flowPage],
  [/^\/search$/, searchPage],
];

/** @type {(title: string, text: string) => Page} */
const messagePage = (title, text) => ({ title, view: () => [pageHeader(title), h("div.card", null, empty(text))] });

/**
 * Decides what to show. The page is created again only when its id changes.
 * @returns {[id: string, create: () => Page]}
 */
function choosePage() {
  const { path } = route();
  const isReturning = providerSignIn.isPending || providerSignIn.error;
  if (isReturning || rejection() || path === "/sign-in" || (auth.data && !storedToken() && !can("read")))
    return ["sign-in", signInPage];
  if (!auth.data) return ["start", () => ({ title: "Console", view: () => loaded(auth, () => undefined) })];
  if (!can("read")) return ["denied", () => messagePage("No access", "Your token does not permit reading any queue.")];
  for (const [pattern, create] of ROUTES) {
    const match = pattern.exec(path);
    if (match) return [path, () => create(...match.slice(1).map(decode))];
  }
  return ["unknown", () => messagePage("Page not found", "The console has no page at this address.")];
}

const root = /** @type {Element} */ (document.getElementById("app"));
/** @type {{ id: string, page: Page } | undefined} */
let current;

onRedraw(() => {
  const [id, create] = choosePage();
  const isNavigation = current !== undefined && current.id !== "start" && current.id !== id;
  if (current?.id !== id) {
    stopPageResources();
    current = { id, page: create() };
    document.title = `${visible(current.page.title)} · Wharf`;
  }
  pageResources.forEach((resource) => resource.sync());
  const isLoading = [auth, status, ...pageResources].some(({ isLoading, options }) => isLoading && !options.optional);
  render(root, id === "sign-in" ? current.page.view() : shell(current.page.view(), isLoading));
  if (isNavigation) {
    scrollTo(0, 0);
    focusMain();
  }
  if (id === "sign-in") hideDialogs();
  else showDrafts();
});

addEventListener("hashchange", redraw);
addEventListener("keydown", onShortcut);
if (providerSignIn.isPending) void finishProviderSignIn();
redraw();
