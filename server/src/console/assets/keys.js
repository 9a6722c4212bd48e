// The view `keys`. The server renders all HTML, and this script puts its fragments in place.
//
//   data-key      a link to a key, which opens in the card `details`
//   data-show     a button that shows or hides a fragment in the `.shown` of its `.part`
//   data-format   a button that replaces that fragment
//   data-more     a button that gives way to the next page of a list
//   data-next     the same for a row of the tree
//   data-scope    a button that chooses whether the live changes are those of the selected key or of the prefix
//
// The tree is a flat list of rows. The children of a row follow it, with a higher `aria-level`.

import { fetchPage } from "./console.js";

const CHANGES_INTERVAL_MS = 1000;
const QUORUM_INTERVAL_MS = 2000;
const CHANGES_MAX = 200;
/** A prefix that is the only child unfolds by itself, down to this level. */
const UNFOLDED_LEVELS_MAX = 4;
/** The server refuses longer addresses. */
const ADDRESS_LENGTH_MAX = 60_000;

/**
 * @param {string} selector
 * @param {ParentNode} parent
 */
function find(selector, parent = document) {
  const element = parent.querySelector(selector);
  if (!(element instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return element;
}

/** The latest request of each element. A late response must not replace a newer one. */
const requests = new WeakMap();

/**
 * Fetches the fragment for an element. Returns null if the request is outdated, or the console has stopped.
 * @param {string} url
 * @param {Element} owner
 * @returns {Promise<{ nodes: Element[], problem: Element | null } | null>}
 */
async function load(url, owner) {
  const request = fetchPage(url);
  requests.set(owner, request);
  owner.setAttribute("aria-busy", "true");
  const page = await request;
  if (requests.get(owner) !== request) return null;
  owner.removeAttribute("aria-busy");
  if (!page || !owner.isConnected) return null;
  const problem = page.querySelector("main > .state");
  if (problem) return { nodes: [problem], problem };
  const fragment = find("[data-stale]", page);
  // The mark stays until `replaceStaleContent` has replaced this fragment.
  if (fragment.dataset.stale === "true") find("#stale").hidden = false;
  return { nodes: [...fragment.children], problem: null };
}

/** @param {Element} owner */
function cancel(owner) {
  requests.delete(owner);
  owner.removeAttribute("aria-busy");
}

// The tree

/** @param {Element | null} row */
function levelOf(row) {
  return Number(row?.ariaLevel ?? 0);
}

/**
 * @param {Iterable<Element>} rows
 * @param {number} level
 */
function indent(rows, level) {
  for (const row of rows) {
    row.ariaLevel = String(level);
    if (row instanceof HTMLElement) row.style.setProperty("--level", String(level));
  }
}

/**
 * Makes a row the one that the Tab key reaches.
 * @param {Element | null | undefined} row
 * @param {boolean} takesFocus
 */
function moveTo(row, takesFocus = true) {
  if (!(row instanceof HTMLElement)) return;
  document.querySelector('#tree [tabindex="0"]')?.setAttribute("tabindex", "-1");
  row.tabIndex = 0;
  if (takesFocus) row.focus();
}

/** @param {string} text */
function remark(text) {
  const row = document.createElement("a");
  row.role = "treeitem";
  row.tabIndex = -1;
  row.className = "remark";
  row.title = text;
  row.append(text);
  return row;
}

/** @param {Element} problem */
function summary(problem) {
  return `${find("h2", problem).textContent}: ${find(".detail", problem).textContent}`;
}

/**
 * @param {HTMLAnchorElement} row
 * @param {Set<string>} unfolded the addresses of further rows to unfold
 */
async function unfold(row, unfolded = new Set()) {
  row.ariaExpanded = "true";
  const loaded = await load(`keys-children${row.search}`, row);
  if (!loaded) return;
  const rows = loaded.problem ? [remark(summary(loaded.problem))] : loaded.nodes;
  if (rows.length === 0) rows.push(remark("These keys have been deleted."));
  indent(rows, levelOf(row) + 1);
  row.after(...rows);
  unfoldFurther(rows, unfolded);
}

/**
 * Unfolds an only child, and the rows with the given addresses.
 * @param {Element[]} rows
 * @param {Set<string>} unfolded
 */
function unfoldFurther(rows, unfolded) {
  for (const row of rows) {
    if (!(row instanceof HTMLAnchorElement) || !row.ariaExpanded) continue;
    const isOnlyChild = rows.length === 1 && levelOf(row) <= UNFOLDED_LEVELS_MAX;
    if (isOnlyChild || unfolded.has(row.search)) void unfold(row, unfolded);
  }
}

/** @param {Element} row */
function fold(row) {
  cancel(row);
  row.ariaExpanded = "false";
  while (levelOf(row.nextElementSibling) > levelOf(row)) row.nextElementSibling?.remove();
}

/** @param {HTMLElement} row the last row of a page */
async function extend(row) {
  const loaded = await load(row.dataset.next ?? "", row);
  if (!loaded) return;
  if (loaded.problem) {
    row.replaceChildren(`Try again. ${summary(loaded.problem)}`);
    return;
  }
  indent(loaded.nodes, levelOf(row));
  row.after(...loaded.nodes);
  if (row.tabIndex === 0) {
    moveTo(loaded.nodes[0] ?? row.previousElementSibling, row === document.activeElement);
  }
  row.remove();
}

/**
 * @param {HTMLAnchorElement} row
 * @param {MouseEvent} event
 */
function onRowClick(row, event) {
  moveTo(row);
  if (row.dataset.next) void extend(row);
  const opensPrefix = event.target instanceof Element && event.target.matches(".enter");
  if (!row.ariaExpanded || opensPrefix) return;
  event.preventDefault();
  if (row.ariaExpanded === "true") fold(row);
  else void unfold(row);
}

/** @param {Element} row */
function parentOf(row) {
  let parent = row.previousElementSibling;
  while (parent && levelOf(parent) >= levelOf(row)) parent = parent.previousElementSibling;
  return parent;
}

/** @param {KeyboardEvent} event */
function onTreeKey(event) {
  const row = event.target;
  const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
  if (!(row instanceof HTMLAnchorElement) || hasModifier) return;
  /** @type {Record<string, () => void>} */
  const actions = {
    ArrowDown: () => moveTo(row.nextElementSibling),
    ArrowUp: () => moveTo(row.previousElementSibling),
    Home: () => moveTo(row.parentElement?.firstElementChild),
    End: () => moveTo(row.parentElement?.lastElementChild),
    ArrowLeft: () => (row.ariaExpanded === "true" ? fold(row) : moveTo(parentOf(row))),
    ArrowRight: () => {
      if (row.ariaExpanded === "false") void unfold(row);
      else if (levelOf(row.nextElementSibling) > levelOf(row)) moveTo(row.nextElementSibling);
    },
    // The next page gives the focus to its tree. An anchor that names an element would take the focus away again.
    Enter: () => (row.ariaExpanded ? location.assign(`${row.href}#in-tree`) : row.click()),
    " ": () => row.click(),
  };
  const action = actions[event.key];
  if (!action) return;
  event.preventDefault();
  action();
}

/**
 * Marks the row of a key, and returns that row.
 * @param {string} key as in an address
 */
function select(key) {
  document.querySelector("#tree [aria-selected]")?.removeAttribute("aria-selected");
  const row = document.querySelector(`#tree [href^="keys?key=${CSS.escape(key)}&"]`);
  row?.setAttribute("aria-selected", "true");
  return row;
}

/**
 * @param {boolean} takesFocus
 * @param {Set<string>} unfolded the addresses of the rows to unfold
 */
function startTree(takesFocus, unfolded = new Set()) {
  const tree = document.getElementById("tree");
  if (!tree) return;
  const rows = [...tree.children];
  indent(rows, 1);
  const selected = select(find("#browser").dataset.key ?? "");
  moveTo(selected ?? rows[0], takesFocus);
  if (selected instanceof HTMLElement) tree.scrollTop = selected.offsetTop - tree.clientHeight / 2;
  tree.addEventListener("keydown", onTreeKey);
  unfoldFurther(rows, unfolded);
}

// The selected key

/**
 * @param {string} address like `keys?key=KEY&rev=REVISION`
 * @param {boolean} keepsScope whether the live changes of the prefix go on
 */
async function openKey(address, keepsScope = false) {
  const query = address.slice(address.indexOf("?"));
  const key = query.slice("?key=".length).split("&")[0] ?? "";
  const isOtherKey = key !== find("#browser").dataset.key;
  select(key);
  find("#browser").dataset.key = key;
  find("#scope").hidden = false;
  if (isOtherKey && !keepsScope) chooseScope("key");
  const withPrefix = `${address}&prefix=${find("#browser").dataset.prefix}`;
  history.replaceState(null, "", withPrefix.length < ADDRESS_LENGTH_MAX ? withPrefix : address);

  const details = find("#details");
  const loaded = await load(`keys-key${query}`, details);
  if (!loaded) return;
  const hadFocus = details.contains(document.activeElement);
  details.replaceChildren(...loaded.nodes);
  if (hadFocus) details.focus();
  details.firstElementChild?.scrollIntoView({ block: "nearest" });
}

/**
 * @param {Element} button
 * @param {boolean} isShown
 */
function setShown(button, isShown) {
  button.ariaExpanded = String(isShown);
  button.textContent = button.textContent.replace(/^(Show|Hide)/, isShown ? "Hide" : "Show");
}

/** @param {HTMLElement} button */
async function toggle(button) {
  const part = button.closest(".part") ?? document;
  const shown = find(".shown", part);
  const wasShown = button.ariaExpanded === "true";
  for (const other of part.querySelectorAll("[data-show]")) setShown(other, false);
  cancel(shown);
  shown.replaceChildren();
  if (wasShown) return;
  setShown(button, true);
  const loaded = await load(button.dataset.show ?? "", shown);
  if (loaded) shown.replaceChildren(...loaded.nodes);
}

/** @param {HTMLElement} button */
async function switchFormat(button) {
  const shown = find(".shown", button.closest(".part") ?? document);
  const loaded = await load(button.dataset.format ?? "", shown);
  if (!loaded) return;
  shown.replaceChildren(...loaded.nodes);
  const pressed = shown.querySelector('[aria-pressed="true"]');
  if (pressed instanceof HTMLElement) pressed.focus();
}

/** @param {HTMLElement} button */
async function showMore(button) {
  const loaded = await load(button.dataset.more ?? "", button);
  const first = loaded?.nodes[0];
  if (!loaded || !(first instanceof HTMLElement)) return;
  // The lines of a large value are too many for the arguments of one call.
  const rest = document.createDocumentFragment();
  for (const node of loaded.nodes) rest.append(node);
  button.replaceWith(rest);
  first.tabIndex = -1;
  first.focus({ preventScroll: true });
}

// Live changes

let isWatching = false;
/** Counts the starts and stops, so that an earlier loop notices its end. */
let watchRuns = 0;

/** @param {string} scope `key` or `prefix` */
function chooseScope(scope) {
  for (const button of find("#scope").children) {
    button.ariaPressed = String(button.getAttribute("data-scope") === scope);
  }
  find("#of-key").hidden = scope !== "key";
  find("#of-prefix").hidden = scope === "key";
  find("#changes").replaceChildren();
  void watch(isWatching);
}

/** @param {boolean} isOn */
async function watch(isOn) {
  isWatching = isOn;
  const run = ++watchRuns;
  const state = find("#watch-state");
  const list = find("#changes");
  find("#watch").replaceChildren(isOn ? "Stop" : "Watch");
  state.replaceChildren();
  cancel(list);
  if (!isOn) return;

  list.replaceChildren();
  const scope = find('#scope [aria-pressed="true"]').dataset.scope ?? "";
  const keys = `${scope}=${find("#browser").dataset[scope]}`;
  let revision = "0";
  while (run === watchRuns) {
    const url = `keys-changes?${keys}&rev=${revision}`;
    const loaded = document.hidden ? null : await load(url, list);
    const changes = loaded?.nodes[0];
    if (loaded?.problem) {
      // A denial would only repeat, and fill the audit log.
      if (!loaded.problem.matches(".bad")) void watch(false);
      state.replaceChildren(loaded.problem);
    } else if (changes instanceof HTMLElement) {
      revision = changes.dataset.revision ?? revision;
      list.prepend(...changes.children);
      while (list.childElementCount > CHANGES_MAX) list.lastElementChild?.remove();
      const text = list.childElementCount ? "" : "Waiting for changes…";
      if (state.textContent !== text) state.replaceChildren(text);
    }
    await new Promise((resolve) => setTimeout(resolve, CHANGES_INTERVAL_MS));
  }
}

// The end of a lost quorum

/** While the page has content that was read without a quorum, tries to read all content again with one. */
async function replaceStaleContent() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, QUORUM_INTERVAL_MS));
    if (find("#stale").hidden || document.hidden) continue;
    const address = location.href;
    const page = await fetchPage(address);
    // The user may have opened another key meanwhile.
    if (!page?.getElementById("stale")?.hidden || address !== location.href) continue;

    const hadFocus = find(".tree").contains(document.activeElement);
    const rows = document.querySelectorAll('#tree [aria-expanded="true"]');
    const unfolded = new Set([...rows].map((row) => (row instanceof HTMLAnchorElement ? row.search : "")));
    for (const selector of [".tree", "#details", "#deleted"]) {
      cancel(find(selector));
      find(selector).replaceChildren(...find(selector, page).childNodes);
    }
    find("#stale").hidden = true;
    startTree(hadFocus, unfolded);
  }
}

/** @param {MouseEvent} event */
function onClick(event) {
  const target = event.target instanceof Element && event.target.closest("a, button");
  const opensTab = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey;
  if (!(target instanceof HTMLElement) || opensTab) return;
  if (target instanceof HTMLAnchorElement && target.role === "treeitem") onRowClick(target, event);
  if (target.hasAttribute("data-key")) {
    event.preventDefault();
    void openKey(target.getAttribute("href") ?? "", find("#changes").contains(target));
  }
  if (target.dataset.show) void toggle(target);
  if (target.dataset.format) void switchFormat(target);
  if (target.dataset.more) void showMore(target);
  if (target.dataset.scope) chooseScope(target.dataset.scope);
  if (target.id === "watch") void watch(!isWatching);
}

/**
 * Looks for a deleted key at a revision. A plain form would replace the bytes of the key that are no UTF-8.
 * @param {SubmitEvent} event
 */
function onSubmit(event) {
  const form = event.target;
  if (!(form instanceof HTMLFormElement) || !form.dataset.revision) return;
  event.preventDefault();
  void openKey(`${form.dataset.revision}&rev=${Number(new FormData(form).get("rev"))}`);
}

// A page that shows a problem lacks this element.
const browser = document.getElementById("browser");
if (browser) {
  browser.addEventListener("click", onClick);
  browser.addEventListener("submit", onSubmit);
  startTree(location.hash === "#in-tree");
  void replaceStaleContent();
}
