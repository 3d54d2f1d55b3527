/** Tables. On a phone each row becomes a card, in which each cell shows the title of its column. */

import { element } from "./element.js";
import { count } from "./format.js";

const ROWS_MAX = 500;

/**
 * Return a table of the first items, or the text `empty`.
 * @param {[string, (item: any) => any, string?][]} columns the title, the content for an item, and a class such as "number"
 */
export function table(columns, items, empty = "") {
  if (!items.length) return empty && element("p", { class: "panel empty" }, empty);
  return [
    items.length > ROWS_MAX && element("p", { class: "faint" }, `Shown are ${count(ROWS_MAX)}.`),
    element("table", { class: "table panel" }, head(columns), element("tbody", items.slice(0, ROWS_MAX).map((item) => row(columns, item)))),
  ];
}

export const head = (columns) => element("thead", element("tr", columns.map(([title, , kind]) => element("th", { class: kind }, title))));

export const row = (columns, item) => element("tr", columns.map(([title, content, kind]) => element("td", { class: kind, "data-title": title }, content(item) || null)));

export const mono = (text) => text && element("span", { class: "mono" }, text);

export const tag = (text, kind = "") => element("span", { class: `tag ${kind}` }, text);

/** Return a bar that is filled to a share of 1. */
export function meter(share, label, kind = "") {
  const bar = element("span", { class: `meter ${kind}`, role: "meter", "aria-label": label, "aria-valuenow": Math.round(100 * share) });
  bar.style.setProperty("--share", `${100 * share}%`);
  return bar;
}

/** Return a link to a key or, with `isFolder`, to a prefix. */
export const keyLink = (key, { text = key, isFolder = false } = {}) =>
  element("a", { class: "mono", title: key, href: `/keys?${isFolder ? "prefix" : "key"}=${encodeURIComponent(key)}` }, text);
