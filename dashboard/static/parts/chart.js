/** Line charts over time, as SVG. The pointer or the arrow keys show the values at one time. */

import { element, replace, svg } from "./element.js";
import { duration } from "./format.js";

const HEIGHT = 130;
const LEFT = 56;
const BOTTOM = 18;
const TOP = 8;
/** Lengths of the time axis; the shortest one that has all values is used. */
const AXES_S = [300, 900, 3600];

export class Chart {
  /**
   * @param {{title: string, format: (value: number) => string, unit?: number, empty?: string}} options `unit` is the
   *   factor between two units of `format`, 1000 or 1024; `empty` is shown without values
   */
  constructor({ title, format, unit = 1000, empty = "No data yet" }) {
    this.format = format;
    this.unit = unit;
    this.empty = empty;
    this.series = [];
    this.at = null;
    this.legend = element("ul", { class: "legend" });
    this.drawing = svg("svg", { tabindex: 0, role: "img", "aria-label": title });
    this.node = element("figure", { class: "chart panel" }, element("figcaption", element("h2", title), this.legend), this.drawing);
    this.drawing.addEventListener("pointermove", (event) => this.pointAt(event.offsetX));
    this.drawing.addEventListener("pointerleave", () => this.choose(null));
    this.drawing.addEventListener("blur", () => this.choose(null));
    this.drawing.addEventListener("keydown", (event) => this.onKey(event));
    new ResizeObserver(() => this.draw()).observe(this.drawing);
  }

  /**
   * Show other values.
   * @param {number[]} times in seconds
   * @param {{name: string, values: (number | null)[]}[]} series `null` interrupts a line
   */
  update(times, series) {
    this.times = times;
    this.series = series;
    this.draw();
  }

  onKey(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step || !this.times?.length) return;
    event.preventDefault();
    this.choose(Math.min(this.times.length - 1, Math.max(0, (this.at ?? this.times.length) + step)));
  }

  pointAt(x) {
    if (!this.times?.length) return;
    const time = this.end - this.seconds * (1 - (x - LEFT) / (this.width - LEFT));
    const distance = this.times.map((one) => Math.abs(one - time));
    this.choose(distance.indexOf(Math.min(...distance)));
  }

  choose(at) {
    this.at = at;
    this.draw();
  }

  draw() {
    this.width = this.drawing.clientWidth;
    if (!this.times?.length || !this.width) return;
    this.end = this.times.at(-1);
    this.seconds = AXES_S.find((length) => length >= this.end - this.times[0]) ?? AXES_S.at(-1);
    const largest = roundedUp(Math.max(0, ...this.series.flatMap((one) => one.values.map((value) => value ?? 0))), this.unit);
    const x = (time) => LEFT + (1 - (this.end - time) / this.seconds) * (this.width - LEFT - 2);
    const y = (value) => TOP + (1 - value / largest) * (HEIGHT - TOP - BOTTOM);
    const grid = [0, 0.5, 1].map((share) => [
      svg("line", { class: "grid", x1: LEFT, x2: this.width, y1: y(share * largest), y2: y(share * largest) }),
      svg("text", { x: LEFT - 6, y: y(share * largest) + 4, "text-anchor": "end" }, this.format(share * largest)),
    ]);
    const minutes = (this.width < 400 ? [1, 0.6, 0.2] : [1, 0.8, 0.6, 0.4, 0.2]).map((share) =>
      svg("text", { x: x(this.end - share * this.seconds), y: HEIGHT - 4, "text-anchor": share === 1 ? "start" : "middle" }, `−${duration(share * this.seconds)}`),
    );
    const lines = this.series.map((one, number) => [
      svg("path", { class: `line line${number}`, d: path(this.times, one.values, x, y) }),
      svg("path", { class: `line dots line${number}`, d: path(this.times, isolated(one.values), x, y) }),
    ]);
    const cursor = this.at === null ? [] : [svg("line", { class: "cursor", x1: x(this.times[this.at]), x2: x(this.times[this.at]), y1: TOP, y2: HEIGHT - BOTTOM })];
    this.drawing.setAttribute("viewBox", `0 0 ${this.width} ${HEIGHT}`);
    const hint = !this.series.length && svg("text", { x: (LEFT + this.width) / 2, y: HEIGHT / 2 - 24, "text-anchor": "middle" }, this.empty);
    replace(this.drawing, grid, minutes, lines, cursor, hint);
    this.drawLegend();
  }

  drawLegend() {
    const at = this.at ?? this.times.length - 1;
    const time = this.at === null ? null : element("li", { class: "faint" }, new Date(this.times[at] * 1000).toLocaleTimeString());
    const entry = (one, number) => element("li", { class: `entry line${number}` }, one.name, " ", element("b", one.values[at] === null || one.values[at] === undefined ? "–" : this.format(one.values[at])));
    replace(this.legend, time, this.series.map(entry));
  }
}

/** Return the next number above `value` that is easy to read: 1, 2 or 5 and zeros. */
function roundedUp(value, unit) {
  if (!value) return 1;
  const whole = unit ** Math.floor(Math.log(value) / Math.log(unit));
  const size = whole * 10 ** Math.floor(Math.log10(value / whole));
  const found = size * [1, 2, 5, 10].find((factor) => factor * size >= value);
  return found === 1000 * whole ? unit * whole : found;
}

/** Return only the values without neighbours. A dot as thin as a line is nearly invisible. */
const isolated = (values) => values.map((value, at) => ((values[at - 1] ?? values[at + 1] ?? null) === null ? value : null));

/** Return the lines through the values. A value without neighbours is a dot. */
function path(times, values, x, y) {
  let isOpen = false;
  let found = "";
  times.forEach((time, at) => {
    const value = values[at];
    if (value !== null && value !== undefined) found += `${isOpen ? "L" : "M"}${x(time).toFixed(1)} ${y(value).toFixed(1)}${isOpen ? "" : "h.1"}`;
    isOpen = value !== null && value !== undefined;
  });
  return found;
}
