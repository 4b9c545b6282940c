// Logs in, shows the page that the URL's fragment names, and refreshes it.

import * as api from "./api.js";
import * as cluster from "./cluster.js";
import { explain, files } from "./files.js";
import { sentence, visible } from "./format.js";
import { el, icon, pageUrl } from "./widgets.js";

const REFRESH_MILLIS = 5000;
const THEME_ITEM = "arustio.theme";
const LOGIN_PREFIX = "#login=";

/** A page without an icon is not in the navigation, and highlights its `parent` there. */
const PAGES = {
  overview: { title: "Overview", icon: "overview", render: cluster.overview, needsAdmin: true, isLive: true },
  files: { title: "Files", icon: "directory", render: files },
  explain: { title: "Explain", parent: "files", render: explain },
  mounts: { title: "Mounts", icon: "mount", render: cluster.mounts, isLive: true },
  pins: { title: "Pins", icon: "pins", render: cluster.pins, needsAdmin: true },
  clients: { title: "Clients", icon: "clients", render: cluster.clients, needsAdmin: true, isLive: true },
  servers: { title: "Servers", icon: "servers", render: cluster.servers, needsAdmin: true, isLive: true },
  pending: { title: "Pending operations", icon: "pending", render: cluster.pending, isLive: true },
};

const byId = (id) => document.getElementById(id);
const content = byId("content");
const isLive = () => byId("live").getAttribute("aria-pressed") === "true";

let session = null;
/** Cancels the requests and the refreshing of the current page. */
let current = new AbortController();

function showLogin(reason) {
  current.abort();
  session = null;
  content.replaceChildren();
  document.title = "Log in · Arustio";
  byId("login-reason").textContent = reason ? visible(sentence(reason)) : "";
  byId("login-reason").hidden = !reason;
  byId("shell").hidden = true;
  byId("login").hidden = false;
}

function showShell() {
  const pages = Object.entries(PAGES).filter(([, page]) => page.icon && (session.admin || !page.needsAdmin));
  const links = pages.map(([name, page]) => el("a", { href: pageUrl(name), "data-page": name }, icon(page.icon), page.title));
  byId("nav").replaceChildren(...links);
  byId("user").textContent = visible(session.user);
  byId("server").textContent = `${session.server} · ${session.version}`;
  byId("login").hidden = true;
  byId("shell").hidden = false;
}

function showError(error) {
  const titles = { 0: "No connection. ", 403: "Access denied. ", 404: "Not found. ", 503: "Unavailable. " };
  const isOutdated = content.childElementCount > 0;
  const message = el("span", {}, sentence(error.message), isOutdated && " The data below is out of date.");
  byId("error").replaceChildren(el("strong", {}, titles[error.status] ?? "Error. "), message);
  byId("error").hidden = false;
}

/** Replaces the content, and preserves the keyboard focus and the tables' scroll positions. */
function replaceContent(elements) {
  const find = (selector) => [...content.querySelectorAll(selector)];
  const focusable = "a, [tabindex], .scroll";
  const focused = find(focusable).indexOf(document.activeElement);
  const offsets = find(".scroll").map((it) => it.scrollLeft);
  content.replaceChildren(...elements.filter(Boolean));
  find(".scroll").forEach((it, index) => offsets[index] && it.scrollTo(offsets[index], 0));
  find(focusable)[focused]?.focus({ preventScroll: true });
}

async function update(page, parameters, signal) {
  try {
    const get = (view, values) => api.get(view, values, signal);
    const elements = await page.render({ get, parameters, session });
    if (signal.aborted) return;
    byId("error").hidden = true;
    replaceContent(elements);
  } catch (error) {
    if (signal.aborted) return;
    if (error.status === 401) showLogin(error.message);
    else showError(error);
  }
  content.removeAttribute("aria-busy");
  performance.mark("rendered");
}

async function showPage(event) {
  current.abort();
  current = new AbortController();
  const { signal } = current;
  const [, requested, search] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  const name = Object.hasOwn(PAGES, requested) ? requested : session.admin ? "overview" : "files";
  const page = PAGES[name];
  const parameters = Object.fromEntries(new URLSearchParams(search));
  document.title = `${page.title} · Arustio`;
  byId("title").textContent = page.title;
  byId("live").hidden = !page.isLive;
  byId("error").hidden = true;
  for (const link of byId("nav").children) {
    link.ariaCurrent = link.dataset.page === (page.parent ?? name) ? "page" : null;
  }
  content.replaceChildren();
  content.setAttribute("aria-busy", "true");
  if (event) byId("title").focus();
  await update(page, parameters, signal);
  while (page.isLive && !signal.aborted) {
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MILLIS));
    // Replacing the content would discard the user's selection.
    const isSelecting = getSelection().type === "Range";
    if (isLive() && !document.hidden && !isSelecting) await update(page, parameters, signal);
  }
}

/** Starts a session if the URL is a login URL, and otherwise resumes the browser's session. */
async function start() {
  const secret = location.hash.startsWith(LOGIN_PREFIX) && location.hash.slice(LOGIN_PREFIX.length);
  if (secret) history.replaceState(null, "", location.pathname);
  try {
    // A user who opens a login URL a second time is still logged in.
    const resume = async (error) => (await api.currentSession().catch(() => null)) ?? Promise.reject(error);
    session = await (secret ? api.logIn(secret).catch(resume) : api.currentSession());
  } catch (error) {
    return showLogin(error.message);
  }
  if (!session) return showLogin();
  showShell();
  await showPage();
}

/** Applies "light", "dark" or "auto", which follows the operating system. */
function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  byId("theme").textContent = `Theme: ${theme}`;
  localStorage.setItem(THEME_ITEM, theme);
}

byId("theme").addEventListener("click", () => {
  const next = { auto: "dark", dark: "light" };
  setTheme(next[document.documentElement.dataset.theme] ?? "auto");
});
byId("logout").addEventListener("click", async () => {
  current.abort();
  await api.logOut();
  showLogin();
});
byId("live").addEventListener("click", () => byId("live").setAttribute("aria-pressed", !isLive()));
byId("skip").addEventListener("click", () => byId("title").focus());
addEventListener("hashchange", (event) => (session && !location.hash.startsWith(LOGIN_PREFIX) ? showPage(event) : start()));

setTheme(localStorage.getItem(THEME_ITEM) ?? "auto");
start();
