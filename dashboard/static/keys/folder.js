/** A folder: a table of its keys, and its changes, past and live. */

import { element, replace } from "../parts/element.js";
import { bytes, count } from "../parts/format.js";
import { get, listen } from "../parts/server.js";
import { table } from "../parts/table.js";
import { askToUndo } from "./undo.js";

const SHOWN_MAX = 200;
/** How many revisions of the whole store are searched for past changes: at first, and at most. */
const [BACK_MIN, BACK_MAX] = [1000, 1_000_000];

/**
 * Show a folder in `place`; "" is the whole store. Return a function that ends the live view.
 * @param {(entry: {key: string, is_folder?: boolean}) => void} onSelect called with a key or folder that the user chooses
 * @param {() => void} onWritten called after an undo
 */
export function showFolder(place, { prefix, revision, onSelect, onWritten }) {
  const size = element("span", { class: "soft" }, "Loading…");
  const contents = element("div", { class: "contents" });
  const changes = element("section");
  const usage = !revision && element("a", { href: `/overview?prefix=${encodeURIComponent(prefix)}` }, "What fills it");
  replace(place, element("h1", { class: "mono keyname" }, prefix || "All keys"), element("p", { class: "facts" }, size, " ", usage), contents, changes);
  const fail = (error) => replace(size, element("span", { class: "bad" }, error.message));
  const link = (entry, text) => element("button", { class: "link mono", onclick: () => onSelect(entry) }, text);
  const columns = [
    ["Key", (one) => link(one, one.key.slice(prefix.length) || one.key)],
    ["Size", (one) => one.size !== undefined && bytes(one.size), "number"],
    ["Written at", (one) => one.revision && count(one.revision), "number"],
    ["Value", (one) => (one.is_folder ? element("span", { class: "faint" }, "folder") : one.preview), "preview"],
  ];
  const entries = [];
  const read = async (start) => {
    const found = await get("keys/folder", { prefix, start, revision });
    entries.push(...found.entries);
    const more = found.following !== null && element("button", { onclick: () => more.remove() ?? read(found.following).catch(fail) }, "Show more");
    replace(contents, table(columns, entries), more);
    return found;
  };
  let stop = () => {};
  const follow = (back) => {
    stop();
    stop = showChanges(changes, { prefix, back, link, onWritten, onFurther: back < BACK_MAX && (() => follow(10 * back)) });
  };
  if (!revision) follow(BACK_MIN);
  read("")
    .then(async ({ is_restricted }) => {
      if (is_restricted) {
        stop();
        changes.remove();
        return replace(size, "These are the keys and folders that you may read.");
      }
      const found = await get("keys/count", { prefix, revision });
      return replace(size, `${count(found.count)} ${found.count === 1 ? "key" : "keys"} at revision ${count(found.revision)}.`);
    })
    .catch(fail);
  return () => stop();
}

const timeText = (time) => (time.toDateString() === new Date().toDateString() ? time.toLocaleTimeString() : time.toLocaleString());

function showChanges(place, { prefix, back, link, onWritten, onFurther }) {
  const events = element("ol", { class: "events" });
  const state = element("p", { class: "faint" }, "Connecting…");
  const past = element("p", { class: "faint" });
  replace(place, element("h2", "Changes"), state, events, past);
  const row = (event) =>
    element(
      "li",
      { class: event.kind },
      element("span", { class: "mono faint" }, count(event.revision)),
      link(event, event.key),
      element("span", { class: "mono soft preview" }, event.is_expiry ? "expired" : event.kind === "delete" ? "deleted" : event.preview),
      element("span", { class: "faint author" }, [event.user, event.unix_ms && timeText(new Date(event.unix_ms))].filter(Boolean).join(", ")),
      element("button", { class: "link", "aria-label": `Undo revision ${event.revision}`, onclick: () => askToUndo({ prefix, revision: event.revision, onDone: onWritten }) }, "Undo"),
    );
  const onMessage = (message) => {
    if (message.since) {
      events.replaceChildren();
      const further = !message.is_compacted && message.since > 1 && onFurther && element("button", { onclick: onFurther }, "Look further back");
      replace(past, `Since revision ${count(message.since)}${message.is_compacted ? "; older ones are compacted" : ""}. `, further);
    }
    if (message.is_after_gap) events.prepend(element("li", { class: "gap faint" }, "Changes were too fast to show. Some may be missing here."));
    events.prepend(...message.events.reverse().map(row));
    if (events.children.length > SHOWN_MAX) replace(past, `These are the last ${SHOWN_MAX}.`);
    while (events.children.length > SHOWN_MAX) events.lastChild.remove();
    // The stream opens before the cluster has accepted the watch. The first message proves that it has.
    replace(state, "Live: changes appear here as they happen.");
  };
  return listen("keys/changes", { prefix, back }, onMessage, (name, error) => replace(state, name === "open" ? "Connecting…" : error?.message || ""));
}
