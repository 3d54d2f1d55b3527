/** The tree of keys: folders are read when they are opened, one page at a time. */

import { element, replace } from "../parts/element.js";
import { reporting } from "../parts/notice.js";
import { get } from "../parts/server.js";

export class Tree {
  /**
   * @param {() => string} revision returns the revision to show, or ""
   * @param {(entry: {key: string, is_folder: boolean}) => void} onSelect
   */
  constructor(revision, onSelect) {
    this.revision = revision;
    this.onSelect = onSelect;
    this.node = element("ul", { class: "tree", role: "tree", "aria-label": "Keys", onkeydown: (event) => this.onKey(event) });
  }

  /** Read the first level again. Open the folders on the way to `path`. */
  async load(path = "") {
    const state = element("li", { class: "empty", role: "none" }, "Loading…");
    this.node.replaceChildren(state);
    try {
      await this.read(this.node, "", "");
    } catch (error) {
      replace(state, "The keys cannot be read. ", element("button", { onclick: () => location.reload() }, "Try again"));
      throw error;
    }
    state.remove();
    await this.reveal(path);
  }

  /** Open the folders on the way to a key or folder, and select it. */
  async reveal(path) {
    let level = this.node;
    for (;;) {
      const rows = [...level.children];
      const row = rows.find((one) => one.dataset.key === path) || rows.find((one) => one.entry?.is_folder && path.startsWith(one.dataset.key));
      if (!row || !path) break;
      if (row.dataset.key === path) {
        this.mark(row);
        if (row.entry.is_folder) await this.open(row);
        break;
      }
      await this.open(row);
      level = row.querySelector("ul");
    }
  }

  /** Read the folder that contains a key again, because the key was created or deleted. */
  async refresh(key) {
    const folders = [...this.node.querySelectorAll("li[aria-expanded=true]")].filter((row) => key.startsWith(row.dataset.key));
    const row = folders.at(-1);
    const level = row ? row.querySelector("ul") : this.node;
    level.replaceChildren();
    await this.read(level, row ? row.dataset.key : "", "");
    await this.reveal(key);
  }

  async read(level, prefix, start) {
    const found = await get("keys/tree", { prefix, start, revision: this.revision() });
    const rows = found.entries.map((entry) => this.row(entry, prefix));
    level.append(...rows);
    if (found.following !== null) level.append(this.more(level, prefix, found.following));
    if (!rows.length) level.append(element("li", { class: "empty", role: "none" }, "no keys"));
    if (!this.node.querySelector("[tabindex='0']") && rows.length) rows[0].tabIndex = 0;
    // A folder that is alone in its level has nothing to choose from, so it is opened too.
    if (rows.length === 1 && found.entries[0].is_folder) await this.open(rows[0]);
  }

  row(entry, prefix) {
    const name = entry.key.slice(prefix.length) || entry.key;
    const label = element("span", { class: "name" }, name);
    const row = element("li", { role: "treeitem", tabindex: -1, class: entry.is_folder ? "folder" : "key" }, label);
    row.dataset.key = entry.key;
    row.entry = entry;
    if (entry.is_folder) row.setAttribute("aria-expanded", "false");
    label.addEventListener("click", reporting(() => this.choose(row, true)));
    return row;
  }

  more(level, prefix, following) {
    const row = element("li", { role: "treeitem", tabindex: -1, class: "more" }, element("span", { class: "name" }, "Show more"));
    row.activate = async () => {
      const previous = row.previousElementSibling;
      row.remove();
      await this.read(level, prefix, following);
      this.focus(previous.nextElementSibling);
    };
    row.firstChild.addEventListener("click", reporting(row.activate));
    return row;
  }

  async choose(row, toggles) {
    if (row.activate) return row.activate();
    this.mark(row);
    this.focus(row);
    this.onSelect(row.entry);
    if (!row.entry.is_folder || !toggles) return undefined;
    return row.getAttribute("aria-expanded") === "true" ? this.close(row) : this.open(row);
  }

  mark(row) {
    for (const old of this.node.querySelectorAll("[aria-selected]")) old.removeAttribute("aria-selected");
    row.setAttribute("aria-selected", "true");
    row.firstChild.scrollIntoView({ block: "nearest" });
  }

  focus(row) {
    for (const old of this.node.querySelectorAll("[tabindex='0']")) old.tabIndex = -1;
    row.tabIndex = 0;
    row.focus({ preventScroll: true });
    row.firstChild.scrollIntoView({ block: "nearest" });
  }

  async open(row) {
    if (row.getAttribute("aria-expanded") === "true") return;
    row.setAttribute("aria-expanded", "true");
    const level = element("ul", { role: "group" });
    row.append(level);
    await this.read(level, row.dataset.key, "");
  }

  close(row) {
    row.setAttribute("aria-expanded", "false");
    row.querySelector("ul")?.remove();
  }

  onKey(event) {
    const row = event.target.closest("li");
    if (!row || event.ctrlKey || event.metaKey || event.altKey) return;
    const rows = [...this.node.querySelectorAll("li[role=treeitem]")];
    const at = rows.indexOf(row);
    const isOpen = row.getAttribute("aria-expanded") === "true";
    const actions = {
      ArrowDown: () => rows[at + 1] && this.focus(rows[at + 1]),
      ArrowUp: () => rows[at - 1] && this.focus(rows[at - 1]),
      Home: () => this.focus(rows[0]),
      End: () => this.focus(rows.at(-1)),
      ArrowRight: () => (isOpen ? rows[at + 1] && this.focus(rows[at + 1]) : row.entry?.is_folder && this.open(row)),
      ArrowLeft: () => (isOpen ? this.close(row) : row.parentElement.closest("li") && this.focus(row.parentElement.closest("li"))),
      Enter: () => this.choose(row, false),
      " ": () => this.choose(row, true),
    };
    if (!actions[event.key]) return;
    event.preventDefault();
    reporting(actions[event.key])();
  }
}
