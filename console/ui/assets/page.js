// Additions to pages that the server has rendered: live updates, search while typing, keys and the theme.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const TYPING_MS = 150;
const one = (selector) => document.querySelector(selector);

// The script runs before the body is drawn, so a stored theme never flashes.
if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const root = document.documentElement;
  root.dataset.theme = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  if (root.dataset.theme === system) localStorage.removeItem("theme");
  else localStorage.theme = root.dataset.theme;
}

// Makes a node equal to a fresh one in place, which keeps the selection, the scroll position and typed text.
function morph(node, fresh) {
  if (node.nodeName !== fresh.nodeName) return node.replaceWith(fresh);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const [old, children] = [[...node.childNodes], [...fresh.childNodes]];
  children.forEach((child, index) => (old[index] ? morph(old[index], child) : node.append(child)));
  old.slice(children.length).forEach((child) => child.remove());
}

let timer;
let latest = 0;

function schedule(delay) {
  clearTimeout(timer);
  timer = setTimeout(refresh, delay);
}

async function refresh() {
  if (document.hidden || !document.body.hasAttribute("data-live")) return;
  const request = ++latest;
  let page = null;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    page = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    // The banner below reports it.
  }
  if (request !== latest) return;
  const isPage = Boolean(page?.querySelector("#main"));
  one("#offline").hidden = isPage;
  if (isPage) update(page);
  schedule(REFRESH_MS);
}

function update(page) {
  const focused = document.activeElement;
  const address = focused.getAttribute("href");
  document.title = page.title;
  document.body.toggleAttribute("data-live", page.body.hasAttribute("data-live"));
  for (const id of ["#top", "#main"]) morph(one(id), page.querySelector(id));
  // The focus stays with its object when the rows change their order.
  if (address && (focused.getAttribute("href") !== address || !focused.isConnected)) {
    const link = [...document.querySelectorAll("main a")].find((it) => it.getAttribute("href") === address);
    (link || one("#main")).focus({ preventScroll: true });
  }
}

function focusRow(step) {
  const rows = [...document.querySelectorAll("tbody tr")].filter((row) => row.querySelector("a"));
  const index = rows.indexOf(document.activeElement.closest("tr"));
  rows[Math.max(index + step, 0)]?.querySelector("a").focus();
}

const KEYS = {
  "/": () => one("#search")?.focus(),
  j: () => focusRow(1),
  k: () => focusRow(-1),
  "[": () => one("a[rel=prev]")?.click(),
  "]": () => one("a[rel=next]")?.click(),
  t: switchTheme,
};
for (const digit of "12345678") KEYS[digit] = () => one(`#top nav a:nth-child(${digit})`).click();

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "Escape") return one("#cancel") ? one("#cancel").click() : one("#main").focus({ preventScroll: true });
  if (event.target.id === "search" && event.key === "ArrowDown") focusRow(1);
  else if (!event.target.matches("input") && Object.hasOwn(KEYS, event.key)) KEYS[event.key]();
  else return;
  event.preventDefault();
});

addEventListener("input", ({ target }) => {
  if (target.id !== "search") return;
  history.replaceState(null, "", `?${new URLSearchParams(new FormData(target.form))}`);
  latest++;
  schedule(TYPING_MS);
});

addEventListener("click", ({ target }) => target.closest("#theme") && switchTheme());
addEventListener("visibilitychange", () => schedule(0));
addEventListener("DOMContentLoaded", () => schedule(REFRESH_MS));
