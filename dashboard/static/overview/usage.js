/** What fills the store: a treemap of one prefix, and its largest children. */

import { element, replace } from "../parts/element.js";
import { bytes, count, duration, percent } from "../parts/format.js";
import { listen } from "../parts/server.js";
import { keyLink, table } from "../parts/table.js";
import { squarify } from "../parts/treemap.js";

const ROWS_MAX = 5;
/** A prefix with this share is opened at once, because a map of one tile says nothing. */
const WHOLE_SHARE = 0.99;
const sizeOf = (child) => child.live_bytes + (child.history_bytes ?? 0);

export class Usage {
  constructor() {
    this.path = element("nav", { class: "path mono", "aria-label": "Prefix" });
    this.state = element("p", { class: "faint", role: "status" });
    this.map = element("div", { class: "treemap", hidden: true });
    this.list = element("div");
    this.node = element("section", { class: "usage" }, element("header", element("h2", "What fills it"), this.path), this.map, this.list, this.state);
    this.stop = () => {};
  }

  /** Show the children of a prefix. With `again`, the store is scanned even if it is large or was just scanned. */
  show(prefix, { again = false, descends = true } = {}) {
    this.stop();
    const folders = [...prefix.matchAll(/\/*[^/]+\/+|\/+/g)].map((part) => [part[0], prefix.slice(0, part.index + part[0].length)]);
    const up = ([text, to]) => element("button", { class: "quiet", onclick: () => this.show(to, { descends: false }) }, text);
    replace(this.path, [["All keys", ""], ...folders].map(up));
    replace(this.state, "Measuring…");
    const button = (text) => element("button", { onclick: () => this.show(prefix, { again: true, descends }) }, text);
    const onMessage = (found) => {
      this.#draw(found);
      if (found.store_bytes) return replace(this.state, `The store has ${bytes(found.store_bytes)}, and measuring reads all of this prefix. `, button("Measure"));
      if (!found.is_complete) return replace(this.state, `Measuring: ${count(found.total.keys)} of ${count(found.keys_expected)} keys…`);
      const [largest] = found.children;
      if (descends && largest?.is_prefix && sizeOf(largest) > WHOLE_SHARE * sizeOf(found.total)) return this.show(largest.name, { again });
      const notes = [
        `${bytes(sizeOf(found.total))} in ${count(found.total.keys)} keys, measured ${found.age_s < 5 ? "just now" : `${duration(found.age_s)} ago`}.`,
        found.total.history_bytes === null ? "etcd does not tell the size of the history." : "The pale part of a tile is history.",
        found.is_restricted ? "These are the keys that you may read." : "",
      ];
      return replace(this.state, notes.join(" "), " ", button("Measure again"));
    };
    // A stream that failed is not opened again, because each attempt would be another scan.
    const onState = (_, error) => {
      if (!error) return;
      queueMicrotask(this.stop);
      if (error.status === 403) replace(this.state, 'You may not read all of this. Open one of your folders in the view Keys, and choose "What fills it".');
      else replace(this.state, element("span", { class: "bad" }, error.message), " ", button("Try again"));
    };
    this.stop = listen("overview/usage", { prefix, again: again ? 1 : "" }, onMessage, onState);
  }

  #draw({ total, children = [], others, other_children }) {
    const rest = other_children ? [{ ...others, name: `${count(other_children)} more`, isRest: true }] : [];
    const shown = [...children, ...rest].filter(sizeOf).sort((a, b) => sizeOf(b) - sizeOf(a));
    const share = (child) => percent(sizeOf(child) / sizeOf(total));
    this.map.hidden = !shown.length;
    const [width, height] = [this.map.clientWidth, this.map.clientHeight];
    const tile = (box, at) => {
      const child = shown[at];
      const open = () => (child.is_prefix ? this.show(child.name) : location.assign(keyLink(child.name).href));
      const name = child.isRest ? child.name : child.name.match(/[^/]*\/*$/)[0];
      const size = `${bytes(sizeOf(child))} · ${share(child)}`;
      const label = box.width > 56 && box.height > 22 && [element("b", name), box.height > 42 && element("span", box.width > 130 ? size : share(child))];
      const node = element("button", { class: `line${at % 5}`, title: `${child.name}: ${size}`, disabled: Boolean(child.isRest), onclick: open }, label);
      const part = (pixels, whole) => `${(100 * pixels) / whole}%`;
      Object.assign(node.style, { left: part(box.x, width), top: part(box.y, height), width: part(box.width, width), height: part(box.height, height) });
      node.style.setProperty("--live", part(child.live_bytes, sizeOf(child)));
      return node;
    };
    replace(this.map, squarify(shown.map(sizeOf), width, height).map(tile));
    const columns = [
      ["Largest", (one) => (one.isRest ? one.name : keyLink(one.name, { isFolder: one.is_prefix }))],
      ["Share", share, "number"],
      ["Keys", (one) => count(one.keys), "number"],
      ["Live", (one) => bytes(one.live_bytes), "number"],
      ["History", (one) => one.history_bytes && bytes(one.history_bytes), "number"],
    ];
    replace(this.list, table(columns, shown.slice(0, ROWS_MAX)));
  }
}
