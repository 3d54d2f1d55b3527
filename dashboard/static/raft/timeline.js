/** A row for each member that shows when it led, followed, asked for votes, or was down. */

import { element, replace } from "../parts/element.js";
import { STATUS_TEXT, statusOf } from "./cluster_state.js";

const LIVE_WINDOW_MS = 60_000;

export class Timeline {
  constructor() {
    this.rows = element("div", { class: "lanes", role: "img", "aria-label": "Roles of the members over time" });
    this.scale = element("div", { class: "scale faint" });
    this.node = element("div", { class: "timeline" }, this.rows, this.scale);
  }

  /** Draw the last `LIVE_WINDOW_MS`. */
  drawLive(cluster) {
    const at = performance.now();
    this.draw(cluster, { from: at - LIVE_WINDOW_MS, to: at, labels: ["60 s ago", "40 s", "20 s", "now"] });
  }

  /** Draw a whole recording, with a mark for each new leader. */
  drawRecording(whole, endAt) {
    const marks = [...whole.elections.values()].filter((one) => one.winner).map((one) => one.electedAt);
    const labels = [0, 0.25, 0.5, 0.75, 1].map((part) => `${((endAt * part) / 1000).toFixed(1)} s`);
    this.draw(whole, { from: 0, to: endAt, labels, marks });
  }

  /**
   * Draw the time between `from` and `to`.
   * @param {{from: number, to: number, labels: string[], marks?: number[]}} range its labels are spread evenly
   */
  draw(cluster, { from, to, labels, marks = [] }) {
    const percent = (at) => `${(100 * (Math.min(Math.max(at, from), to) - from)) / (to - from)}%`;
    const lanes = cluster.list.map((member) => {
      const spans = member.spans.map((span, at) => ({ ...span, to: member.spans[at + 1]?.from ?? to }));
      const seen = spans.filter((span) => span.to > from && span.from < to);
      const bars = seen.map((span) => place(element("i", { class: span.status, title: `${member.name}: ${STATUS_TEXT[span.status]}` }), percent(span.from), percent(span.to)));
      return element("div", { class: "lane" }, element("span", { class: `name ${statusOf(member)}` }, member.name), element("div", { class: "bars" }, bars));
    });
    const ticks = marks.filter((at) => at >= from && at <= to).map((at) => place(element("i", { class: "mark" }), percent(at), percent(at)));
    replace(this.rows, lanes, element("div", { class: "marks" }, ticks));
    replace(this.scale, labels.map((label) => element("span", label)));
  }
}

function place(node, left, right) {
  node.style.left = left;
  node.style.right = `calc(100% - ${right})`;
  return node;
}
