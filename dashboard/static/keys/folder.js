/** A folder: how many keys it has, and what changes in it now. */

import { element, replace } from "../parts/element.js";
import { count } from "../parts/format.js";
import { get, listen } from "../parts/server.js";

const SHOWN_MAX = 200;

/**
 * Show a folder in `place`; "" is the whole store. Return a function that ends the live view.
 * @param {(key: string) => void} onSelect called with a key that the user chooses
 */
export function showFolder(place, { prefix, revision, onSelect }) {
  const size = element("span", { class: "soft" }, "Loading…");
  const events = element("ol", { class: "events" });
  const state = element("p", { class: "faint" }, "Connecting…");
  replace(place, element("h1", { class: "mono keyname" }, prefix || "All keys"), element("p", { class: "facts" }, size), !revision && element("h2", "Changes"), !revision && state, events);
  get("keys/count", { prefix, revision }).then(
    (found) => replace(size, `${count(found.count)} ${found.count === 1 ? "key" : "keys"} at revision ${count(found.revision)}`),
    (error) => replace(size, element("span", { class: "bad" }, error.message)),
  );
  if (revision) return () => {};
  const onMessage = (message) => {
    if (message.is_after_gap) events.prepend(element("li", { class: "gap faint" }, "Changes were too fast to show. Some may be missing here."));
    events.prepend(...message.events.reverse().map((event) => row(event, onSelect)));
    while (events.children.length > SHOWN_MAX) events.lastChild.remove();
    // The stream opens before the cluster has accepted the watch. The first message proves that it has.
    replace(state, events.firstChild ? "Live" : "Live: changes appear here as they happen.");
  };
  const onState = (name, error) => replace(state, name === "open" ? "Connecting…" : error?.message || "");
  return listen("keys/changes", { prefix }, onMessage, onState);
}

function row(event, onSelect) {
  return element(
    "li",
    { class: event.kind },
    element("span", { class: "mono faint" }, count(event.revision)),
    element("button", { class: "quiet mono", onclick: () => onSelect(event.key) }, event.key),
    element("span", { class: "mono soft preview" }, event.kind === "delete" ? "deleted" : event.preview),
  );
}
