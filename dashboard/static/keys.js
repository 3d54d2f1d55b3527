/** The view "Keys". The address of the page names what it shows, so that it can be shared and goes back and forth. */

import { editor } from "./keys/editor.js";
import { showFolder } from "./keys/folder.js";
import { Tree } from "./keys/tree.js";
import { showValue } from "./keys/value.js";
import { element, replace } from "./parts/element.js";
import { count } from "./parts/format.js";
import { notice, reporting } from "./parts/notice.js";
import { get, listen, post } from "./parts/server.js";

const view = document.getElementById("view");
const shown = { key: "", prefix: "", revision: "" };
let endLive = () => {};
let endSearch = () => {};

const detail = element("section", { class: "detail", "aria-label": "Selected key" });
const results = element("ol", { class: "results", hidden: true });
const tree = new Tree(() => shown.revision, select);
const search = element("input", { type: "search", placeholder: "Search keys", "aria-label": "Search keys", title: "Press / to search", onkeydown: onSearchKey, oninput: () => search.value || closeSearch() });
const revision = element("input", { placeholder: "now, 42 or 10 minutes ago", "aria-label": "Revision or time to show", onchange: reporting(chooseRevision) });
const past = element("div", { class: "past", role: "status", hidden: true });

view.append(
  element(
    "aside",
    element("div", { class: "toolbar" }, search, element("button", { onclick: create }, "New key")),
    element("label", { class: "toolbar soft" }, "At", revision),
    results,
    tree.node,
  ),
  element("div", { class: "side" }, past, detail),
);

function select(entry) {
  go(entry.is_folder ? { prefix: entry.key, key: "" } : { key: entry.key, prefix: "" });
}

async function selectInTree(entry) {
  select(entry);
  await tree.reveal(entry.key);
}

function go(changes) {
  Object.assign(shown, changes);
  const parameters = new URLSearchParams(Object.entries(shown).filter(([, value]) => value));
  history.pushState(null, "", `?${parameters}`);
  showDetail();
}

/** Show the selected key or folder. */
const showDetail = reporting(async () => {
  endLive();
  endLive = () => {};
  document.title = `${shown.key || shown.prefix || "Keys"} · actd`;
  // Each selection has its own place, so that a late answer to an earlier one is not shown.
  const place = element("div");
  replace(detail, place);
  if (!shown.key) {
    endLive = showFolder(place, { prefix: shown.prefix, revision: shown.revision, onSelect: reporting(selectInTree), onWritten: readAddress });
    return;
  }
  const { key } = shown;
  const onWritten = reporting(async () => {
    await tree.refresh(key);
    await showDetail();
  });
  replace(place, element("p", { class: "faint" }, "Loading…"));
  let seen = await showValue(place, { key, revision: shown.revision, onWritten }).catch((error) => {
    replace(place, element("p", { class: "bad" }, error.message));
    throw error;
  });
  if (shown.revision || !place.isConnected) return;
  const showChange = async ({ events }) => {
    // A message without events begins a watch. The key can have changed before it.
    const isChanged = events.length > 0 || (await get("keys/value", { key })).mod_revision !== seen;
    const isEditing = place.querySelector("form");
    if (isChanged && !isEditing) seen = await showValue(place, { key, revision: "", onWritten });
  };
  endLive = listen("keys/changes", { key }, reporting(showChange));
});

async function chooseRevision() {
  if (revision.value) {
    // A time without a zone is in that of this browser, and the dashboard's can be another.
    const text = revision.value.trim();
    const zone = /[:-]/.test(text) && !/(Z|UTC|:.*[+-][\d:]+)$/.test(text) ? Intl.DateTimeFormat().resolvedOptions().timeZone : "";
    revision.value = (await get("keys/moment", { text, zone })).revision;
    const oldest = (await get("keys/oldest")).revision;
    if (Number(revision.value) < oldest) {
      notice(`Revisions before ${count(oldest)} are compacted.`, "bad");
      revision.value = oldest;
    }
  }
  go({ revision: revision.value });
  await showTree();
}

async function showTree() {
  revision.value = shown.revision;
  past.hidden = !shown.revision;
  const back = () => {
    revision.value = "";
    return chooseRevision();
  };
  replace(past, `This is the store as it was at revision ${count(shown.revision || 0)}.`, element("button", { onclick: reporting(back) }, "Back to now"));
  await tree.load(shown.key || shown.prefix);
}

function onSearchKey(event) {
  if (event.key === "Escape") {
    search.value = "";
    closeSearch();
  }
  if (event.key !== "Enter" || !search.value) return;
  closeSearch();
  const state = element("li", { class: "faint" }, "Searching…");
  replace(results, state);
  results.hidden = false;
  tree.node.hidden = true;
  let found = 0;
  const open = (key) => () => go({ key, prefix: "" });
  const onMessage = (message) => {
    found += message.keys.length;
    for (const key of message.keys) state.before(element("li", element("button", { class: "quiet mono", onclick: open(key) }, key)));
    const progress = `${count(found)} found in ${count(message.scanned)} keys`;
    replace(state, message.done ? (message.is_complete ? progress : `The first ${count(found)}. Search for more of the name.`) : `${progress}…`);
  };
  endSearch = listen("keys/search", { text: search.value, prefix: shown.prefix, revision: shown.revision }, onMessage, (_, error) => error && replace(state, error.message));
}

function closeSearch() {
  endSearch();
  endSearch = () => {};
  results.hidden = true;
  tree.node.hidden = false;
}

function create() {
  endLive();
  const key = element("input", { class: "mono", required: true, "aria-label": "Key", placeholder: "Key" });
  key.value = shown.prefix;
  const onSave = async (text, ttl) => {
    await post("keys/put", { key: key.value, text, seen_revision: 0, ttl_s: ttl });
    notice("Created");
    go({ key: key.value, prefix: "" });
    await tree.refresh(key.value);
  };
  const form = editor({ text: "", hasLease: false, isNew: true, onCancel: showDetail, onSave });
  form.prepend(key);
  replace(detail, element("h1", "New key"), form);
  key.focus();
}

async function readAddress() {
  const parameters = new URLSearchParams(location.search);
  for (const name of Object.keys(shown)) shown[name] = parameters.get(name) || "";
  await Promise.all([showTree(), showDetail()]);
}

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
});
addEventListener("popstate", reporting(readAddress));
reporting(readAddress)();
