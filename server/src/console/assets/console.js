// The behaviour of all pages: live updates, keyboard shortcuts and the theme.
//
// The server renders all HTML. An update fetches the page again, and changes only the nodes that differ. So the focus,
// scroll positions and a selection of unchanged text stay. Templates choose behaviour by attributes:
//
//   data-shortcut="KEY"   the key clicks this element, or focuses it if it is an input
//   data-swap             this link replaces the content of the page without loading it anew
//   data-part="ID"        pointing at this element marks all elements with the same ID

const REFRESH_MS = 2000;
/** A page whose update takes longer no longer calls itself live. */
const DELAY_MS_MAX = 4000;

/**
 * Returns an element of the frame.
 * @param {string} id
 * @param {Document} page
 */
function part(id, page = document) {
  const element = page.getElementById(id);
  if (!element) throw new Error(`the page has no #${id}`);
  return element;
}

/**
 * Fetches a page or a fragment. A problem of the cluster is a page too, with the element `.state`.
 * Returns null if the console has stopped, and says so in a banner.
 * @param {string} url
 * @returns {Promise<Document | null>}
 */
export async function fetchPage(url) {
  let html = null;
  try {
    const response = await fetch(url);
    // A new console on the same port has another token, and refuses in plain text.
    if (response.headers.get("content-type")?.startsWith("text/html")) html = await response.text();
  } catch {
    // No process listens any more.
  }
  part("gone").hidden = html !== null;
  document.body.classList.toggle("is-gone", html === null);
  part("health").hidden = html === null;
  return html === null ? null : new DOMParser().parseFromString(html, "text/html");
}

/**
 * Makes `old` equal to `fresh`, and keeps all nodes that it can. Children with an ID are matched by that ID.
 * @param {Element} old
 * @param {Element} fresh
 */
export function morph(old, fresh) {
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }

  const named = new Map([...old.children].map((child) => [child.id, child]));
  const unnamed = [...old.childNodes].filter((child) => !idOf(child));
  const children = [...fresh.childNodes].map((wanted) => {
    const id = idOf(wanted);
    const at = id ? -1 : unnamed.findIndex((child) => child.nodeName === wanted.nodeName);
    const twin = id ? named.get(id) : at >= 0 && unnamed.splice(at, 1)[0];
    if (!twin || twin.nodeName !== wanted.nodeName) return wanted;
    if (twin instanceof Element && wanted instanceof Element) morph(twin, wanted);
    else if (twin.nodeValue !== wanted.nodeValue) twin.nodeValue = wanted.nodeValue;
    return twin;
  });
  arrange(old, children);
}

/** @param {Node} node */
function idOf(node) {
  return node instanceof Element ? node.id : "";
}

/**
 * Gives `parent` these children. A moved node would lose the focus, so the others move around that node.
 * @param {Element} parent
 * @param {ChildNode[]} children
 */
function arrange(parent, children) {
  const kept = new Set(children);
  for (const child of [...parent.childNodes]) {
    if (!kept.has(child)) child.remove();
  }
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next || child.contains(document.activeElement)) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

// Live updates

let isPaused = false;
let isDelayed = false;
/** Counts the updates, so that a late response cannot replace a newer page. */
let updates = 0;

/** @param {boolean} isWhole whether to update the content too, and not only the frame */
async function update(isWhole) {
  const ticket = ++updates;
  const page = await fetchPage(isWhole ? location.href : "health");
  if (!page || ticket !== updates) return;
  for (const id of ["health", "banners"]) morph(part(id), part(id, page));
  if (!isWhole) return;
  // The script of a view expects its content when it starts.
  if (part("main").dataset.refresh === "retry" && part("main", page).dataset.refresh === "frame") {
    location.reload();
    return;
  }
  morph(part("main"), part("main", page));
  document.title = page.title;
  showPause();
}

async function keepFresh() {
  let pauseMs = REFRESH_MS;
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    if (document.hidden) continue;
    const isLive = part("main").dataset.refresh !== "frame";
    const start = performance.now();
    const timer = setTimeout(() => showDelay(true), DELAY_MS_MAX);
    await update(isLive && !isPaused);
    clearTimeout(timer);
    showDelay(false);
    // A slow cluster gets more time between two requests.
    pauseMs = Math.max(REFRESH_MS, performance.now() - start);
  }
}

/** @param {boolean} isLate */
function showDelay(isLate) {
  isDelayed = isLate;
  showPause();
}

function showPause() {
  const button = document.getElementById("pause");
  button?.setAttribute("aria-pressed", String(isPaused));
  button?.classList.toggle("is-delayed", isDelayed);
  const isBehind = isDelayed || document.body.classList.contains("is-gone");
  const label = isPaused ? "Paused" : isBehind ? "Not updating" : "Live";
  if (button?.textContent !== label) button?.replaceChildren(label);
}

// The theme follows the system until the user switches it.

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (document.documentElement.dataset.theme ?? system) === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = theme;
  sessionStorage.setItem("theme", theme);
}

/** @param {MouseEvent} event */
function onClick(event) {
  if (!(event.target instanceof Element)) return;
  const link = event.target.closest("a[data-swap]");
  const opensTab = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey;
  const dialog = part("shortcuts");
  if (link instanceof HTMLAnchorElement && !opensTab) {
    event.preventDefault();
    history.replaceState(null, "", link.href);
    void update(true);
  } else if (event.target.id === "pause") {
    isPaused = !isPaused;
    showPause();
  } else if (event.target.id === "theme") {
    switchTheme();
  } else if (event.target.id === "help" && dialog instanceof HTMLDialogElement) {
    dialog.showModal();
  }
}

/** @param {KeyboardEvent} event */
function onKey(event) {
  const isTyping = event.target instanceof Element && event.target.matches("input, select, textarea");
  const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
  if (isTyping || hasModifier || event.defaultPrevented) return;
  const element = document.querySelector(`[data-shortcut="${CSS.escape(event.key)}"]`);
  if (!(element instanceof HTMLElement)) return;
  event.preventDefault();
  if (element instanceof HTMLInputElement) element.focus();
  else element.click();
}

/** @param {Event} event */
function markPart(event) {
  const pointed = event.target instanceof Element ? event.target.closest("[data-part]") : null;
  const id = pointed?.getAttribute("data-part");
  for (const element of document.querySelectorAll("[data-part]")) {
    element.classList.toggle("is-marked", element.getAttribute("data-part") === id);
  }
}

const chosenTheme = sessionStorage.getItem("theme");
if (chosenTheme) document.documentElement.dataset.theme = chosenTheme;
document.addEventListener("click", onClick);
document.addEventListener("keydown", onKey);
document.addEventListener("pointerover", markPart);
document.addEventListener("focusin", markPart);
void keepFresh();
