// Additions to pages that the server has rendered: live updates, search while typing, the selection, the
// command of a form, keys and the theme.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const TYPING_MS = 150;
const PREVIEW_MS = 400;
const one = (selector) => document.querySelector(selector);
const all = (selector, root = document) => [...root.querySelectorAll(selector)];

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

// Returns a page, or null if the server does not answer.
async function load(address, options) {
  try {
    const response = await fetch(address, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    return null;
  }
}

// Labels and namespaces for which the form shows a schedule's volumes. Finding those costs long lists.
let matched;

// Shows the command of the form, and a schedule's volumes. Those for earlier values are dimmed until then.
function preview(delay) {
  const [button, request] = [one("#preview"), ++latest];
  const body = new URLSearchParams(new FormData(button.form));
  const selector = JSON.stringify([body.get("labels"), body.get("namespaces")]);
  if (selector === matched) body.set("matched", "on");
  else matched = undefined;
  const outputs = matched ? ["#command"] : ["#command", "#matches"];
  button.hidden = true;
  for (const id of outputs) one(id).ariaBusy = "true";
  setTimeout(async () => {
    if (request !== latest) return;
    const page = await load(button.formAction, { method: "POST", body });
    if (request !== latest) return;
    for (const id of outputs) {
      one(id).replaceChildren(...(page?.querySelector(id)?.childNodes ?? []));
      one(id).ariaBusy = null;
    }
    if (page) matched = selector;
  }, delay);
}

// Gives each cell the title of its column, so that a narrow screen can show a row as a card.
function label(page) {
  for (const table of all("table", page)) {
    const titles = all("th", table).map((cell) => cell.textContent);
    table.className = "labelled";
    for (const row of table.tBodies[0].rows) {
      // A shorter row lies beside cells that span several rows.
      const skipped = titles.length - [...row.cells].reduce((sum, cell) => sum + cell.colSpan, 0);
      for (const cell of row.cells) cell.dataset.label = cell.colSpan > 1 ? "" : titles[skipped + cell.cellIndex];
    }
  }
}

function select(isChosen) {
  for (const box of all(".pick")) box.checked = isChosen(box);
  if (one("#all")) one("#all").checked = !one(".pick:not(:checked)");
}

async function refresh() {
  if (document.hidden || !document.body.hasAttribute("data-live")) return;
  const request = ++latest;
  const page = await load(location.href);
  if (request !== latest) return;
  const isPage = Boolean(page?.querySelector("#main"));
  one("#offline").hidden = isPage;
  if (isPage) update(page);
  schedule(REFRESH_MS);
}

function update(page) {
  const restoreFocus = rememberFocus();
  document.title = page.title;
  document.body.toggleAttribute("data-live", page.body.hasAttribute("data-live"));
  const chosen = all(".pick:checked").map((box) => box.value);
  page.querySelector("details")?.toggleAttribute("open", Boolean(one("details[open]")));
  label(page);
  for (const id of ["#top", "#main"]) morph(one(id), page.querySelector(id));
  // The selection and the focus stay with their objects when the rows change their order.
  select((box) => chosen.includes(box.value));
  restoreFocus();
}

// Returns the identity of a row's object. A link alone is none: all snapshots of a volume link to it.
function rowKey(row) {
  const part = (selector) => row.querySelector(selector);
  const id = part(".pick")?.value ?? part("[data-key]")?.dataset.key;
  return JSON.stringify([row.closest("table").tHead.textContent, id ?? [part(".name")?.textContent, part("a")?.href]]);
}

// Returns a function that gives the focus back to the same control of the same object, wherever it is by
// then. If either is gone, no control gets the focus, so that the next key acts on nothing else.
function rememberFocus() {
  const focused = document.activeElement;
  const describe = (it) => {
    const row = it.closest("tbody tr");
    return JSON.stringify([row && rowKey(row), it.nodeName, it.getAttribute("href"), it.id, it.matches("button") && it.value]);
  };
  const before = describe(focused);
  return () => {
    if (focused.isConnected && describe(focused) === before) return;
    const same = all("#main :is(a, input, button, summary)").find((it) => describe(it) === before);
    (same ?? one("#main")).focus({ preventScroll: true });
  };
}

// Puts the focus on the field that was refused, or else on the first one to fill in, or else on the button.
function focusForm(form) {
  const refused = form.querySelector(`[name="${form.querySelector("[data-field]")?.dataset.field}"]`);
  if (refused) refused.ariaInvalid = "true";
  const first = "select, input:not([type=hidden], [type=radio]), :checked";
  (refused ?? form.querySelector("[autofocus]") ?? form.querySelector(first) ?? form.querySelector(".primary")).focus();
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
  x: () => document.activeElement.closest("tr")?.querySelector(".pick")?.click(),
  t: switchTheme,
};
for (const digit of "123456789") KEYS[digit] = () => one(`#top nav a:nth-child(${digit})`)?.click();

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  // An Enter that is held down would open a form and also send it.
  if (event.key === "Enter" && event.repeat) return event.preventDefault();
  // The browser's own Escape would empty the search field, but leave the list filtered.
  if (event.key === "Escape") one("#cancel") ? one("#cancel").click() : one("#main").focus({ preventScroll: true });
  else if (event.target.id === "search" && event.key === "ArrowDown") focusRow(1);
  else if (!event.target.matches("input:not(.pick), select") && Object.hasOwn(KEYS, event.key)) KEYS[event.key]();
  else return;
  event.preventDefault();
});

addEventListener("input", ({ target }) => {
  if (target.form?.id === "selection") select((box) => (target.id === "all" ? target : box).checked);
  if (one("#preview") && target.name !== "confirm") preview(PREVIEW_MS);
  if (target.id !== "search") return;
  history.replaceState(null, "", `?${new URLSearchParams(new FormData(target.form))}`);
  latest++;
  schedule(TYPING_MS);
});

addEventListener("click", ({ target }) => target.closest("#theme") && switchTheme());
addEventListener("visibilitychange", () => schedule(0));
// A second click would run the action again.
addEventListener("submit", ({ submitter }) => submitter?.matches(".primary") && (submitter.disabled = true));
addEventListener("pageshow", () => {
  one("button.primary")?.removeAttribute("disabled");
  if (one("#preview")) preview(0);
});
addEventListener("DOMContentLoaded", () => {
  label(document);
  if (one(".form")) focusForm(one(".form"));
  schedule(REFRESH_MS);
});
