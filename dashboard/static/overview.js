/** The view "Overview": whether the cluster is well and what to do, who loads it, what fills it, and what was slow. */

import { Usage } from "./overview/usage.js";
import { element, replace } from "./parts/element.js";
import { bytes, count, duration, percent, short } from "./parts/format.js";
import { notice } from "./parts/notice.js";
import { get, repeat } from "./parts/server.js";
import { head, mono, row, table, tag } from "./parts/table.js";

const LOAD_ROWS = 3;
const SLOW_ROWS = 10;
const NOT_IMPLEMENTED = 501;
const GROUPS = { users: ["Users", "no user"], connections: ["Addresses", "unknown"], methods: ["Methods", ""], prefixes: ["Keys", "no key"] };
let showsAll = false;
/** The kinds of findings whose further ones are unfolded. */
const unfolded = new Set();

/** Return an element with what `draw` makes of an answer, which is asked for at intervals. */
function polled(path, intervalMs, draw, withEtcd) {
  const place = element("div", { class: path }, element("p", { class: "panel empty" }, "Loading…"));
  let last = "";
  const stop = repeat(async () => {
    try {
      const found = await get(`overview/${path}`);
      // Drawing again would end the selection of a command that somebody is copying.
      if (last !== (last = JSON.stringify(found))) replace(place, draw(found));
    } catch (error) {
      const isEtcd = error.status === NOT_IMPLEMENTED;
      last = "";
      replace(place, element("p", { class: isEtcd ? "panel empty" : "finding bad" }, isEtcd ? withEtcd : error.message));
      if (isEtcd) stop();
    }
  }, intervalMs);
  return place;
}

function drawFindings({ findings, members, failures_tolerated: tolerated }) {
  if (!findings) return element("header", { class: "verdict" }, element("h1", { class: "faint" }, "Examining the members…"));
  const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? element("code", part) : part));
  const command = (text) => element("li", element("code", text), element("button", { class: "quiet", onclick: () => navigator.clipboard.writeText(text).then(() => notice("Copied")) }, "Copy"));
  const parts = (one) => [element("h2", one.title), element("p", withCode(one.evidence), " ", withCode(one.remedy)), one.commands.length > 0 && element("ol", one.commands.map(command))];
  const ofOneKind = ([first, ...rest]) => {
    const ontoggle = (event) => (event.target.open ? unfolded.add(first.kind) : unfolded.delete(first.kind));
    const more = rest.length > 0 && element("details", { open: unfolded.has(first.kind), ontoggle }, element("summary", `${rest.length} more of this kind`), rest.map(parts));
    return element("article", { class: `finding ${first.severity}` }, parts(first), more);
  };
  const [kind, title] = !findings.length ? ["good", "The cluster is well"] : findings[0].severity === "bad" ? ["bad", "The cluster needs help now"] : ["warn", "The cluster works, but needs attention"];
  const margin = tolerated < 0 ? "That is no majority." : tolerated ? `${tolerated} more may fail.` : "It tolerates no failure.";
  const facts = members.total > 0 && `${members.answering} of ${members.total} ${members.total === 1 ? "member answers" : "members answer"}. ${margin}`;
  return [element("header", { class: "verdict" }, element("h1", { class: kind }, title), element("p", { class: "soft" }, facts)), [...Map.groupBy(findings, (one) => one.kind).values()].map(ofOneKind)];
}

const unreachable = (found) => Object.keys(found.unreachable).length > 0 && element("p", { class: "warn" }, `Without ${Object.keys(found.unreachable).join(", ")}, which did not answer.`);

function drawLoad(top) {
  const rate = (field, format) => (one) => one[field] > 0 && `${format(one[field])}/s`;
  const columns = [
    ["", (one) => one.label],
    ["Requests", rate("requests_per_s", short), "number"],
    ["In", rate("in_bytes_per_s", bytes), "number"],
    ["Out", rate("out_bytes_per_s", bytes), "number"],
    ["Time", (one) => one.time_ms_per_s > 0 && top.total.time_ms_per_s && percent(one.time_ms_per_s / top.total.time_ms_per_s), "number"],
    ...(top.total.events_per_s ? [["Events", rate("events_per_s", short), "number"]] : []),
  ];
  const group = ([field, [title, nameless]]) => {
    const loads = top[field].slice(0, showsAll ? Infinity : LOAD_ROWS);
    const rows = loads.map((one) => row(columns, { ...one, label: [mono(one.name) || element("span", { class: "faint" }, nameless), " ", top.own_addresses.includes(one.name) && tag("this dashboard")] }));
    return loads.some((one) => one.name) && element("tbody", { class: field }, element("tr", element("th", { colspan: columns.length, scope: "rowgroup" }, title)), rows);
  };
  const toggle = () => {
    showsAll = !showsAll;
    replace(load, drawLoad(top));
  };
  const notes = `The last ${duration(top.seconds)} at all members${top.is_sampled ? ", from samples" : ""}. ${top.is_restricted ? "You see your own requests, and keys that you may read. " : ""}`;
  return [
    element("table", { class: "table panel" }, head(columns), element("tbody", { class: "total" }, row(columns, { ...top.total, time_ms_per_s: 0, label: "All clients" })), Object.entries(GROUPS).map(group)),
    unreachable(top),
    element("p", { class: "faint" }, notes, element("button", { onclick: toggle }, showsAll ? "Show fewer" : "Show all")),
  ];
}

function drawSlow(found) {
  const parts = (one) => ["gateway", "raft", "store"].filter((name) => one[`${name}_ms`] >= 1).map((name) => `${name} ${duration(one[`${name}_ms`] / 1000)}`);
  const columns = [
    ["Request", (one) => [one.method, " ", mono(one.range), " ", one.result !== "OK" && tag(one.result, "bad"), " ", one.similar > 0 && tag(`and ${count(one.similar)} similar`)]],
    ["Client", (one) => [one.user, " ", mono(one.address)]],
    ["Took", (one) => duration(one.total_ms / 1000), "number"],
    ["Spent in", (one) => parts(one).join(", "), "soft"],
    ["In", (one) => bytes(one.request_bytes), "number"],
    ["Out", (one) => bytes(one.response_bytes), "number"],
    ["Last", (one) => `${new Date(one.time).toLocaleTimeString()} at ${one.member}`, "soft"],
  ];
  // A client that repeats a request would fill the list, so only its newest one has a row.
  const groups = Map.groupBy(found.requests, (one) => JSON.stringify([one.method, one.range, one.user, one.address.replace(/:\d+$/, ""), one.result]));
  const rows = [...groups.values()].map((same) => ({ ...same[0], similar: same.reduce((sum, one) => sum + 1 + one.similar, -1) }));
  return [table(columns, rows.slice(0, SLOW_ROWS), "No request was slow or large."), unreachable(found)];
}

const usage = new Usage();
const load = polled("load", 3000, drawLoad, "etcd does not count requests by client or key. The view Health shows its rates by method.");
const slow = polled("slow", 5000, drawSlow, 'etcd writes slow requests only to its log: look for "took too long" there.');
document.getElementById("view").append(
  polled("findings", 3000, drawFindings),
  element("div", { class: "halves" }, element("section", element("header", element("h2", "Who loads it")), load), usage.node),
  element("section", element("header", element("h2", "Slow and large requests")), slow),
);
const prefix = new URLSearchParams(location.search).get("prefix");
usage.show(prefix ?? "", { descends: prefix === null });
