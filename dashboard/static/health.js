/** The view "Health": the members, and their last hour in charts. */

import { Chart } from "./parts/chart.js";
import { element, replace } from "./parts/element.js";
import { bytes, count, duration, short } from "./parts/format.js";
import { get, repeat } from "./parts/server.js";
import { meter, table, tag } from "./parts/table.js";

const INTERVAL_MS = 5000;
const KEPT_S = 3600;
const METHODS_MAX = 5;
const perSecond = (value) => `${short(value)}/s`;

const members = element("section", { "aria-label": "Members" }, element("p", { class: "panel empty" }, "Reading the members' metrics…"));
const methods = element("section", { "aria-label": "gRPC methods" });
const requests = new Chart({ title: "Requests", format: perSecond });
const latency = new Chart({ title: "Latency of gRPC calls, 99 %", format: duration, empty: "No gRPC call was measured" });
const fsync = new Chart({ title: "Waiting for the disk, 99 %", format: duration });
const size = new Chart({ title: "Size of the store", format: bytes, unit: 1024 });
document.getElementById("view").append(members, element("div", { class: "charts" }, requests.node, latency.node, fsync.node, size.node), methods);

let points = [];

async function update() {
  try {
    const found = await get("health/history", { after: points.at(-1)?.time ?? 0 });
    points = [...points, ...found.points].filter((point) => point.time > (found.points.at(-1) ?? points.at(-1)).time - KEPT_S);
    if (points.length) draw(found.full_in_s);
  } catch (error) {
    replace(members, element("p", { class: "panel empty bad" }, error.message));
  }
}

function draw(fullIn) {
  const names = Object.keys(points.at(-1).members).sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  const times = points.map((point) => point.time);
  const ofMember = (name, field) => points.map((point) => point.members[name]?.[field] ?? null);
  const each = (field) => names.map((name) => ({ name, values: ofMember(name, field) }));
  // Every member applies every write, and serves its own reads.
  const running = points.map((point) => Object.values(point.members).filter(Boolean));
  const applied = (field) => running.map((all) => (all.length ? Math.max(...all.map((one) => one[field])) : null));
  const served = (field) => running.map((all) => (all.length ? all.reduce((sum, one) => sum + one[field], 0) : null));
  requests.update(times, [
    { name: "reads", values: served("ranges") },
    { name: "puts", values: applied("puts") },
    { name: "txns", values: applied("txns") },
    { name: "deletes", values: applied("deletes") },
  ]);
  fsync.update(times, each("fsync_p99"));
  size.update(times, each("size"));
  drawMethods(times, running);
  drawMembers(names, fullIn);
}

function drawMethods(times, running) {
  const total = {};
  for (const all of running) for (const one of all) for (const [name, found] of Object.entries(one.methods)) total[name] = (total[name] ?? 0) + found.rate;
  const names = Object.keys(total).sort((a, b) => total[b] - total[a]);
  const worst = (name, field) => running.map((all) => Math.max(...all.map((one) => one.methods[name]?.[field] ?? -1))).map((value) => (value < 0 ? null : value));
  latency.update(times, names.map((name) => ({ name, values: worst(name, "p99") })).filter((one) => one.values.some(Boolean)).slice(0, METHODS_MAX));
  const sum = (name, field) => running.at(-1).reduce((found, one) => found + (one.methods[name]?.[field] ?? 0), 0);
  const time = (field) => (name) => worst(name, field).at(-1) !== null && duration(worst(name, field).at(-1));
  const columns = [
    ["gRPC method", (name) => name],
    ["Calls", (name) => perSecond(sum(name, "rate")), "number"],
    ["Median", time("p50"), "number"],
    ["99 %", time("p99"), "number"],
    ["Failures", (name) => sum(name, "failures") && element("span", { class: "bad" }, perSecond(sum(name, "failures"))), "number"],
  ];
  replace(methods, table(columns, names.filter((name) => sum(name, "rate")).slice(0, 2 * METHODS_MAX)));
}

function drawMembers(names, fullIn) {
  const now = points.at(-1).members;
  const known = (content) => (name) => now[name] && content(now[name], name);
  const quota = (one, name) => [
    `${bytes(one.size)}${one.quota ? ` of ${bytes(one.quota)} ` : ""}`,
    one.quota > 0 && meter(one.size / one.quota, "Used part of the quota", one.size > 0.8 * one.quota ? "warn" : ""),
    fullIn[name] > 0 && element("span", { class: "faint" }, ` full in ${duration(fullIn[name])}`),
  ];
  const columns = [
    ["Member", (name) => [name, " ", now[name] ? now[name].is_leader > 0 && tag("leader", "leader") : tag("does not answer", "bad")]],
    ["Size", known(quota)],
    ["Keys", known((one) => count(one.keys)), "number"],
    ["Written to the log", known((one) => `${bytes(one.wal_bytes)}/s`), "number"],
    ["Watches", known((one) => count(one.watchers)), "number"],
    ["Memory", known((one) => bytes(one.memory)), "number"],
  ];
  replace(members, table(columns, names));
}

repeat(update, INTERVAL_MS);
