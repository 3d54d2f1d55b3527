/** One key: its value in several formats, its versions with their differences, and changes of it. */

import { differenceView } from "../parts/diff.js";
import { element, replace } from "../parts/element.js";
import { bytes, count, duration } from "../parts/format.js";
import { notice, reporting } from "../parts/notice.js";
import { get, post } from "../parts/server.js";
import { editor } from "./editor.js";

/**
 * Show a key in `place`. Return the revision of its last change; undefined if it does not exist.
 * @param {{key: string, revision: string, onWritten: (key: string) => void}} options
 */
export async function showValue(place, { key, revision, onWritten }) {
  const current = await get("keys/value", { key, revision });
  if (current.is_missing) {
    replace(place, heading(key), missing(key, revision, place, onWritten));
    return;
  }
  const versions = element("ol", { class: "versions" });
  const content = element("div", { class: "content" });
  const actions = element("div", { class: "toolbar" });
  const summary = element("p", { class: "facts soft" });
  const format = localStorage.getItem("format");
  const state = { current, shown: current, previous: null, mode: "value", format, place, revision, onWritten, summary, content, actions, versions };
  replace(place, heading(key), summary, actions, element("div", { class: "split" }, content, element("section", { class: "history" }, element("h2", "History"), versions)));
  draw(state);
  await addVersions(state, revision);
  return current.mod_revision;
}

const heading = (key) =>
  element(
    "h1",
    { class: "mono keyname" },
    key,
    element("button", { class: "quiet", title: "Copy the key", onclick: () => navigator.clipboard.writeText(key).then(() => notice("Copied")) }, "Copy"),
  );

/** Return the parts of the line that describes the selected version. */
function facts({ shown, current, revision }) {
  const isOld = shown.mod_revision !== current.mod_revision;
  const ttl = isOld ? undefined : current.ttl_s;
  const expiry = ttl === undefined ? `lease ${shown.lease}` : `expires in ${duration(Math.max(0, ttl))}`;
  const list = [
    `version ${count(shown.version)}`,
    `written at revision ${count(shown.mod_revision)}`,
    `key created at revision ${count(shown.create_revision)}`,
    `value size ${bytes(shown.size)}`,
  ];
  const lease = shown.lease && element("a", { href: `/clients?lease=${shown.lease}`, class: "tag warn" }, expiry);
  const note = isOld ? "earlier version" : revision && `as of revision ${count(revision)}`;
  return [list.join(" · "), " ", lease, " ", note && element("span", { class: "tag" }, note)];
}

function draw(state) {
  const { shown, previous, mode, content, actions, current } = state;
  const names = shown.formats.map((one) => one.name);
  const format = names.includes(state.format) ? state.format : names[0];
  const text = shown.formats.find((one) => one.name === format).text;
  const choose = (name) => () => {
    state.format = name;
    localStorage.setItem("format", name);
    draw(state);
  };
  const isOld = shown.mod_revision !== current.mod_revision;
  const compare = () => {
    state.mode = mode === "value" ? "difference" : "value";
    draw(state);
  };
  replace(state.summary, facts(state));
  replace(
    actions,
    element("div", { class: "choices", role: "group", "aria-label": "Format" }, names.map((name) => element("button", { "aria-pressed": String(name === format), onclick: choose(name) }, name))),
    (state.changes = element("button", { "aria-pressed": String(mode === "difference"), disabled: !previous, onclick: compare }, "Changes")),
    element("span", { class: "spacer" }),
    !state.revision && !isOld && element("button", { onclick: () => edit(state, text) }, "Edit"),
    !state.revision && !isOld && element("button", { class: "danger", onclick: reporting(() => remove(state)) }, "Delete"),
    (isOld || state.revision) && element("button", { class: "primary", onclick: reporting(() => restore(state)) }, `Restore revision ${count(shown.mod_revision)}`),
  );
  if (mode === "difference" && previous) {
    const before = previous.formats.find((one) => one.name === format) || previous.formats[0];
    replace(content, differenceView(before.text, text));
  } else {
    replace(content, valueView(text, format), shown.size > 256 * 1024 && element("p", { class: "faint" }, `The beginning of ${bytes(shown.size)}.`));
  }
}

const FIELD = /^(\s*(?:- )*)("(?:[^"\\]|\\.)*"|[^\s:"][^:"]*)(:(?:\s|$))(.*)$/;

/** Return the text in a `pre`, with coloured names of fields. */
function valueView(text, format) {
  if (!["JSON", "YAML", "Kubernetes"].includes(format)) return element("pre", { class: "value", tabindex: 0 }, text);
  const lines = text.split("\n").map((line) => {
    const parts = FIELD.exec(line);
    return parts ? [parts[1], element("b", parts[2]), parts[3], parts[4], "\n"] : [line, "\n"];
  });
  return element("pre", { class: "value", tabindex: 0 }, lines);
}

async function addVersions(state, revision) {
  const { key } = state.current;
  const found = await get("keys/history", { key, revision });
  found.versions.forEach((version, at) => state.versions.append(versionRow(state, version, found.versions[at + 1])));
  const fill = (row, previous) => {
    row.previous ??= previous;
  };
  [...state.versions.children].forEach((row, at, rows) => rows[at + 1] && fill(row, rows[at + 1].version));
  if (state.shown === state.current) state.previous = state.versions.firstChild?.previous ?? null;
  // The buttons are not drawn again, because somebody may be pressing one.
  state.changes.disabled = !state.previous;
  if (found.following) {
    const more = element("li", element("button", { class: "quiet", onclick: reporting(() => { more.remove(); return addVersions(state, found.following); }) }, "Show older versions"));
    state.versions.append(more);
  } else if (found.end === "created") {
    const created = state.versions.lastChild.version.create_revision;
    const search = element("li", element("button", { class: "quiet", title: "Reads the whole history of the store", onclick: reporting(() => earlier(state, created, search)) }, "Show deleted versions"));
    state.versions.append(search);
  } else {
    state.versions.append(element("li", { class: "faint" }, "Older versions are compacted."));
  }
}

function versionRow(state, version, previous) {
  const row = element("li");
  row.version = version;
  row.previous = previous;
  const isCurrent = version.mod_revision === state.current.mod_revision;
  const show = () => {
    for (const other of state.versions.querySelectorAll("button[aria-pressed=true]")) other.setAttribute("aria-pressed", "false");
    button.setAttribute("aria-pressed", "true");
    Object.assign(state, { shown: version, previous: row.previous ?? null, mode: row.previous ? "difference" : "value" });
    draw(state);
  };
  const note = isCurrent ? (state.revision ? "then" : "now") : version.version === 1 ? "created" : "";
  const button = element(
    "button",
    { class: "quiet", "aria-pressed": String(isCurrent), onclick: show },
    element("span", { class: "mono" }, count(version.mod_revision)),
    element("span", { class: "faint" }, note),
    element("span", { class: "faint size" }, bytes(version.size)),
  );
  row.append(button);
  return row;
}

async function earlier(state, until, row) {
  replace(row, element("span", { class: "faint" }, "Searching…"));
  const found = await get("keys/events", { key: state.current.key, until });
  row.remove();
  found.events.forEach((event, at) => {
    if (event.kind === "delete") state.versions.append(element("li", { class: "deleted" }, `deleted at ${count(event.mod_revision)}`));
    else state.versions.append(versionRow(state, event, found.events.slice(at + 1).find((one) => one.kind === "put")));
  });
  const text = found.events.length ? "" : "No earlier versions";
  state.versions.append(element("li", { class: "faint" }, `${text || "Complete"} since revision ${count(found.oldest_revision)}.`));
}

function missing(key, revision, place, onWritten) {
  const search = async () => {
    replace(result, element("p", { class: "faint" }, "Searching the history…"));
    const found = await get("keys/events", { key });
    const list = element("ol", { class: "versions" });
    const shown = element("div");
    for (const event of found.events) {
      const open = reporting(() => showValue(shown, { key, revision: String(event.mod_revision), onWritten }));
      const text = `${event.kind === "put" ? "" : "deleted at "}${count(event.mod_revision)}`;
      list.append(element("li", event.kind === "put" ? element("button", { class: "quiet mono", onclick: open }, text) : text));
    }
    replace(result, found.events.length ? list : element("p", "There is no such key in the history."), shown);
  };
  const result = element("div");
  const text = revision ? `The key did not exist at revision ${count(revision)}.` : "The key does not exist now.";
  return element("div", element("p", text), element("button", { onclick: reporting(search) }, "Search its history"), result);
}

function edit(state, text) {
  const { current, content, actions } = state;
  const isText = current.formats.some((one) => one.name === "Text");
  const original = isText ? current.formats.find((one) => one.name === "Text").text : "";
  if (!isText || current.size > 256 * 1024) {
    notice(isText ? "This value is too large to edit here." : "This value is not text, so it cannot be edited here.");
    return;
  }
  state.versions.inert = true; // another version would replace the editor
  const isFormatted = ["JSON"].includes(state.format) && text !== original;
  replace(actions);
  replace(
    content,
    editor({
      text: isFormatted ? text : original,
      hasLease: Boolean(current.lease),
      onCancel: () => {
        state.versions.inert = false;
        draw(state);
      },
      onSave: async (value, ttl) => {
        const written = await post("keys/put", { key: current.key, text: value, seen_revision: current.mod_revision, ttl_s: ttl });
        notice(`Saved as revision ${count(written.revision)}`);
        state.onWritten(current.key);
      },
    }),
  );
}

async function remove({ current, onWritten }) {
  if (!confirm(`Delete ${current.key}?`)) return;
  await post("keys/delete", { key: current.key, seen_revision: current.mod_revision });
  notice("Deleted");
  onWritten(current.key);
}

async function restore({ shown, current, revision, onWritten }) {
  // An earlier state of the store does not tell what the key is now, so the newest revision is read first.
  const now = revision ? await get("keys/value", { key: current.key }) : current;
  const body = { key: current.key, revision: shown.mod_revision, seen_revision: now.is_missing ? 0 : now.mod_revision };
  const written = await post("keys/restore", body);
  notice(`Restored as revision ${count(written.revision)}`);
  onWritten(current.key);
}
