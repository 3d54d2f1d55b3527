/** The members in a ring, with their election timers and the end of their logs, and the messages between them. */

import { replace, svg } from "../parts/element.js";
import { STATUS_TEXT, statusOf } from "./cluster_state.js";

const RADIUS = 48;
const RING = matchMedia("(max-width: 700px)").matches ? { x: 130, y: 140 } : { x: 235, y: 148 };
/** `TERMS_MAX` in `actors/raft/trace.py`. */
const CELLS = 6;
const CELL = { width: 21, height: 17 };
const FRAME_MS = 40;
const calm = matchMedia("(prefers-reduced-motion: reduce)");

export class Stage {
  /** @param {(a: string, b: string) => void} onLink is called when a link is chosen; see `showLinks` */
  constructor(onLink) {
    this.onLink = onLink;
    this.links = svg("g");
    this.nodes = svg("g");
    this.messages = svg("g", { "aria-hidden": "true" });
    this.placed = svg("g", { "aria-hidden": "true" });
    this.node = svg("svg", { class: "ring", role: "group", "aria-label": "Members" }, this.links, this.nodes, this.messages, this.placed);
    this.parts = new Map();
    this.places = new Map();
    this.cuts = new Set();
    this.canCut = false;
    this.names = "";
  }

  /** Draw the members of a cluster; `now` is on the clock of its records. With null, timers are drawn as they were reported. */
  draw(cluster, now) {
    const members = cluster.list;
    const names = members.map((member) => member.id + member.name).join(" ");
    if (names !== this.names) {
      this.names = names;
      this.#arrange(members);
    }
    const last = Math.max(0, ...members.map((member) => member.last ?? 0));
    for (const member of members) this.#update(member, last, now);
  }

  /** Show which links are cut. With `canCut`, each link is a button. */
  showLinks(cuts, canCut) {
    const cut = new Set(cuts.map((pair) => [...pair].sort().join(" ")));
    if (canCut === this.canCut && [...cut].join() === [...this.cuts].join()) return;
    Object.assign(this, { cuts: cut, canCut });
    this.#drawLinks();
  }

  isCut(a, b) {
    return this.cuts.has([a, b].sort().join(" "));
  }

  /** Let a message travel for `ms`; it disappears on the way if it does not arrive. */
  send({ from, to, text, kind, arrives }, ms) {
    const [start, end] = this.#track(from, to);
    if (!start) return;
    const marker = this.#marker(text, kind, from, to);
    this.messages.append(marker);
    const travelled = arrives ? 1 : 0.55;
    const stop = { x: start.x + (end.x - start.x) * travelled, y: start.y + (end.y - start.y) * travelled };
    const middle = { x: (start.x + end.x) / 2, y: (start.y + end.y) / 2 };
    const at = ({ x, y }, opacity = 1) => ({ transform: `translate(${x}px, ${y}px)`, opacity });
    const frames = calm.matches ? [at(middle), at(middle)] : [at(start), at(stop), ...(arrives ? [] : [at(stop, 0)])];
    const easing = `steps(${Math.max(2, Math.round(ms / FRAME_MS))})`;
    marker.animate(frames, { duration: ms, easing: calm.matches ? "linear" : easing, fill: "both" }).finished.then(() => marker.remove(), () => {});
  }

  /** Show a message in the middle of its way until `removePlaced`. */
  place({ from, to, text, kind }) {
    const [start, end] = this.#track(from, to);
    if (start) this.placed.append(svg("g", { transform: `translate(${(start.x + end.x) / 2} ${(start.y + end.y) / 2})` }, this.#marker(text, kind, from, to)));
  }

  removePlaced() {
    this.placed.replaceChildren();
  }

  /** Remove all travelling messages. */
  clear() {
    for (const animation of this.messages.getAnimations({ subtree: true })) animation.cancel();
    this.messages.replaceChildren();
  }

  #arrange(members) {
    const turn = members.length === 2 ? Math.PI : -Math.PI / 2;
    this.places = new Map(
      members.map((member, index) => {
        const angle = turn + (2 * Math.PI * index) / members.length;
        const size = members.length > 1 ? Math.max(1, members.length / 5.5) : 0;
        return [member.id, { x: size * RING.x * Math.cos(angle), y: size * RING.y * Math.sin(angle) }];
      }),
    );
    const [xs, ys] = ["x", "y"].map((axis) => [...this.places.values()].map((place) => place[axis]));
    const [left, top] = [Math.min(...xs) - RADIUS - 30, Math.min(...ys) - RADIUS - 10];
    if (members.length) this.node.setAttribute("viewBox", `${left} ${top} ${Math.max(...xs) + RADIUS + 30 - left} ${Math.max(...ys) + RADIUS + 34 - top}`);
    this.parts = new Map(members.map((member) => [member.id, this.#member(member, this.places.get(member.id))]));
    replace(this.nodes, [...this.parts.values()].map((part) => part.group));
    this.named = members;
    this.#drawLinks();
  }

  #member(member, { x, y }) {
    const timer = svg("circle", { class: "timer", r: RADIUS + 6, pathLength: 1, transform: "rotate(-90)" });
    const role = svg("text", { class: "role", y: 15 });
    const term = svg("text", { class: "term", y: 31 });
    const cell = () => [svg("rect", { x: -CELL.width / 2 + 1, width: CELL.width - 2, height: CELL.height, rx: 3 }), svg("text", { y: 12.5 })];
    const cells = Array.from({ length: CELLS }, (_, at) => svg("g", { transform: `translate(${(at + 0.5 - CELLS / 2) * CELL.width} ${RADIUS + 13})` }, cell()));
    const title = svg("title");
    const group = svg(
      "g",
      { class: "node", transform: `translate(${x} ${y})` },
      title,
      svg("circle", { class: "track", r: RADIUS + 6 }),
      timer,
      svg("circle", { class: "body", r: RADIUS }),
      svg("text", { class: "name", y: -4 }, member.name),
      role,
      term,
      svg("g", { class: "log" }, cells),
    );
    return { group, timer, role, term, cells, title, shown: "", fraction: -1 };
  }

  #update(member, last, now) {
    const part = this.parts.get(member.id);
    const status = statusOf(member);
    const shown = `${status} ${member.term} ${last} ${member.last} ${member.committed} ${member.durable} ${member.terms}`;
    if (shown !== part.shown) {
      part.shown = shown;
      part.group.setAttribute("class", `node ${status}`);
      part.role.textContent = STATUS_TEXT[status];
      part.term.textContent = member.term === undefined ? "" : `term ${member.term}`;
      part.title.textContent = `${member.name}: ${STATUS_TEXT[status]}. Log to ${member.last ?? 0}, committed to ${member.committed ?? 0}, applied to ${member.applied ?? 0}.`;
      part.cells.forEach((cell, at) => drawEntry(cell, member, Math.max(last, CELLS) - CELLS + 1 + at));
    }
    const isWaiting = status === "follower" || status === "candidate";
    const left = (member.timeout_in_ms ?? 0) - (now === null ? 0 : now - (member.stateAt ?? now));
    const fraction = status === "leader" ? 1 : isWaiting ? Math.max(0, Math.min(1, left / (1.6 * member.election_timeout_ms))) : 0;
    if (Math.abs(fraction - part.fraction) < 0.02) return;
    part.fraction = fraction;
    part.timer.setAttribute("stroke-dasharray", `${fraction} 2`);
  }

  #drawLinks() {
    const pairs = (this.named ?? []).flatMap((one, at) => this.named.slice(at + 1).map((other) => [one, other]));
    replace(this.links, pairs.map(([one, other]) => this.#link(one, other)));
  }

  #link(one, other) {
    const [a, b] = [this.places.get(one.id), this.places.get(other.id)];
    const line = { x1: a.x, y1: a.y, x2: b.x, y2: b.y };
    const isCut = this.isCut(one.name, other.name);
    const cross = isCut && svg("path", { class: "cross", d: "M-7-7 7 7M-7 7 7-7", transform: `translate(${(a.x + b.x) / 2} ${(a.y + b.y) / 2})` });
    if (!this.canCut) return svg("g", { class: isCut ? "link cut" : "link" }, svg("line", line), cross);
    const label = `Link between ${one.name} and ${other.name}: ${isCut ? "cut. Press to repair it" : "press to cut it"}`;
    const choose = () => this.onLink(one.name, other.name);
    const onkeydown = (event) => {
      if (event.key !== "Enter" && event.key !== " ") return;
      event.preventDefault();
      choose();
    };
    const attributes = { class: isCut ? "link cut" : "link", role: "button", tabindex: 0, "aria-label": label, "aria-pressed": String(isCut), onclick: choose, onkeydown };
    return svg("g", attributes, svg("title", label), svg("line", { class: "wide", ...line }), svg("line", line), cross);
  }

  /** Return the way of a message: beside the link, so that both directions have their own. */
  #track(from, to) {
    const [a, b] = [this.places.get(from), this.places.get(to)];
    if (!a || !b) return [];
    const length = Math.hypot(b.x - a.x, b.y - a.y) || 1;
    const [x, y] = [(b.x - a.x) / length, (b.y - a.y) / length];
    const edge = RADIUS + 16;
    const side = 11;
    return [
      { x: a.x + x * edge - y * side, y: a.y + y * edge + x * side },
      { x: b.x - x * edge - y * side, y: b.y - y * edge + x * side },
    ];
  }

  #marker(text, kind, from, to) {
    const name = (id) => this.named.find((member) => member.id === id)?.name;
    const label = calm.matches ? `${name(from)} → ${name(to)} ${text}` : text;
    if (!label) return svg("g", { class: `message ${kind}` }, svg("circle", { r: 5 }));
    const width = 14 + 7 * label.length;
    return svg("g", { class: `message ${kind}` }, svg("rect", { x: -width / 2, y: -11, width, height: 22, rx: 11 }), svg("text", { y: 4.5 }, label));
  }
}

function drawEntry(cell, member, index) {
  const term = index <= member.last ? String(member.terms?.at(index - member.last - 1) ?? "") : "";
  cell.setAttribute("class", entryClass(member, index));
  cell.lastChild.textContent = term;
  cell.lastChild.style.fontSize = `${Math.min(11.5, 28 / term.length)}px`;
}

function entryClass(member, index) {
  if (index > (member.last ?? 0)) return "none";
  if (index <= (member.committed ?? 0)) return "committed";
  return index <= member.durable ? "durable" : "new";
}
