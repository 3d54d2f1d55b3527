/** The view "Clients": who uses the cluster, and what they hold. */

import { element, replace } from "./parts/element.js";
import { bytes, count, duration, short } from "./parts/format.js";
import { reporting } from "./parts/notice.js";
import { get, repeat } from "./parts/server.js";
import { keyLink, meter, mono, table, tag } from "./parts/table.js";

const INTERVAL_MS = 3000;
const NOT_IMPLEMENTED = 501;
/** Each connection has some buffers. */
const UNREAD_BYTES_MIN = 256 * 1024;
const SECTIONS = { connections: "Connections", leases: "Leases", locks: "Locks", access: "Users" };
const content = element("div", { class: "content" });
const tabs = element("nav", { class: "tabs", "aria-label": "Lists" });
const parameters = new URLSearchParams(location.search);
let stop = () => {};

function show(name) {
  stop();
  replace(tabs, Object.entries(SECTIONS).map(([key, title]) => element("a", { href: `#${key}`, "aria-current": key === name ? "page" : false }, title)));
  replace(content, element("p", { class: "empty" }, "Loading…"));
  const update = async () => {
    try {
      const found = await get(`clients/${name}`);
      if (name !== chosenSection()) return 0;
      const isUsed = content.contains(document.activeElement) && document.activeElement.matches("input, select");
      if (!isUsed) replace(content, draw[name](found));
      return pauseMs[name]?.(found);
    } catch (error) {
      const isEtcd = error.status === NOT_IMPLEMENTED;
      replace(content, element("p", { class: isEtcd ? "panel empty" : "panel empty bad" }, isEtcd ? "etcd does not list its connections and watches; only actd does." : error.message));
    }
  };
  // Users and roles change rarely, and the form there must not lose its text.
  if (name === "access") update();
  else stop = repeat(update, INTERVAL_MS);
}

const sum = (numbers) => numbers.reduce((total, one) => total + one, 0);

/** The members list everything for each update, so long lists are updated less often. */
const pauseMs = {
  connections: ({ members }) => 2 * sum(members.map((one) => one.connections.length + one.watchers.length)),
  leases: ({ leases }) => 20 * leases.length + sum(leases.map((one) => one.key_count)) / 2,
  locks: ({ read }) => 20 * read.leases + read.keys / 2 + 2 * read.connections,
};

const heading = (text, number) => element("h2", text, " ", tag(count(number)));
const faint = (text) => element("span", { class: "faint" }, text);
const who = (one) => [one.user && element("b", one.user), " ", one.name && one.name !== one.user && (one.user ? faint(`(${one.name})`) : one.name), " ", mono(one.address)];

/** The connections of the previous update. Members tell totals, so a rate is the difference of two updates. */
let before = new Map();

function withRates(connections) {
  const keyOf = (one) => `${one.member.name} ${one.id}`;
  const rated = connections.map((one) => {
    const old = before.get(keyOf(one));
    // A new connection, and each one in the first update, shows its mean since it has connected.
    const since = old?.connected_ms < one.connected_ms ? old : { connected_ms: 0, requests: 0, in_bytes: 0, out_bytes: 0 };
    const rate = (field) => (1000 * (one[field] - since[field])) / Math.max(1000, one.connected_ms - since.connected_ms);
    return { ...one, rates: { requests: rate("requests"), in: rate("in_bytes"), out: rate("out_bytes") } };
  });
  before = new Map(connections.map((one) => [keyOf(one), one]));
  return rated.sort((a, b) => b.rates.in + b.rates.out - a.rates.in - a.rates.out);
}

/** Return the watchers of a member, each with its connection. */
function watchersOf(member) {
  const clients = new Map(member.connections.flatMap((one) => one.streams.map((stream) => [stream, one])));
  return member.watchers.map((watcher) => ({ ...watcher, member, client: clients.get(watcher.stream) }));
}

const draw = {
  connections({ members, own_addresses }) {
    const failed = members.filter((member) => member.error);
    const isOwn = (connection) => own_addresses.includes(connection.address);
    const all = members.flatMap((member) => member.connections.filter((one) => !isOwn(one)).map((connection) => ({ ...connection, member })));
    const watchers = members.flatMap(watchersOf);
    const byStream = Map.groupBy(watchers, (one) => `${one.member.name} ${one.stream}`);
    const worst = watchers.filter((one) => !one.client || !isOwn(one.client)).sort((a, b) => b.lag_revisions - a.lag_revisions);
    const rate = (field, format) => (one) => one.rates[field] > 0 && `${format(one.rates[field])}/s`;
    const connectionColumns = [
      ["Client", (one) => [who(one), " ", one.buffered_bytes > UNREAD_BYTES_MIN && tag(`${bytes(one.buffered_bytes)} unread`)]],
      ["At", (one) => `${one.member.name}, ${one.protocol}`],
      ["For", (one) => duration(Math.floor(one.connected_ms / 1000)), "number"],
      ["Requests", rate("requests", short), "number"],
      ["In", rate("in", bytes), "number"],
      ["Out", rate("out", bytes), "number"],
      ["Watches", (one) => sum(one.streams.map((stream) => byStream.get(`${one.member.name} ${stream}`)?.length ?? 0)), "number"],
    ];
    const watcherColumns = [
      ["Keys", (one) => mono(one.range)],
      ["Client", (one) => one.client && who(one.client)],
      ["At", (one) => one.member.name],
      ["Lag", (one) => (one.lag_revisions ? tag(`${count(one.lag_revisions)} revisions`, "warn") : element("span", { class: "good" }, "up to date"))],
    ];
    return [
      failed.map((member) => element("p", { class: "problem" }, `${member.name} ${member.error}`)),
      heading("Connections", all.length),
      table(connectionColumns, withRates(all), "Nobody is connected."),
      heading("Watches", worst.length),
      table(watcherColumns, worst, "Nobody watches keys."),
    ];
  },

  leases(found) {
    const chosen = parameters.get("lease");
    const leases = found.leases.sort((a, b) => (b.id === chosen) - (a.id === chosen) || a.ttl_s - b.ttl_s);
    const columns = [
      ["Lease", (one) => mono(one.id)],
      ["Expires in", (one) => [`${duration(one.ttl_s)} of ${duration(one.granted_ttl_s)} `, meter(one.ttl_s / one.granted_ttl_s, "Remaining time")]],
      ["Keys", (one) => [one.keys.map((key) => keyLink(key)), one.key_count > one.keys.length && `and ${count(one.key_count - one.keys.length)} more`, !one.key_count && faint("none")], "keys wide"],
    ];
    return [heading("Leases", found.count), found.count > leases.length && element("p", { class: "faint" }, `Shown are ${count(leases.length)}.`), table(columns, leases, "There are no leases.")];
  },

  locks({ queues, read, count: leases, why_unknown }) {
    const participant = (one) =>
      element("li", one.client && who(one.client), " ", keyLink(one.key, { text: one.value || `lease ${one.lease}` }), " ", one.ttl_s !== null && faint(`expires in ${duration(one.ttl_s)}`));
    const columns = [
      ["Name", (one) => [mono(one.name), " ", tag(one.kind)]],
      ["Held by", (one) => element("ul", { class: "holder" }, participant(one.holder)), "wide"],
      ["Waiting, in this order", (one) => (one.waiting.length ? element("ol", one.waiting.map(participant)) : faint("nobody")), "wide"],
    ];
    return [
      heading("Locks and elections", queues.length),
      read.leases < leases && element("p", { class: "faint" }, `Searched were ${count(read.leases)} of ${count(leases)} leases.`),
      table(columns, queues, "There are no locks and no elections."),
      queues.length > 0 && element("p", { class: "faint" }, why_unknown || "A holder's user and address are those of the connection that keeps its lease alive."),
    ];
  },

  access({ is_enabled, users, roles }) {
    const user = element("select", { "aria-label": "User" }, users.map(({ name }) => element("option", name)));
    const action = element("select", { "aria-label": "Action" }, element("option", "read"), element("option", "write"));
    const key = element("input", { class: "mono", "aria-label": "Key", placeholder: "/a/key", required: true });
    const result = element("p", { role: "status" });
    const ask = async (event) => {
      event.preventDefault();
      const found = await get("clients/check", { user: user.value, action: action.value, key: key.value });
      replace(result, element("strong", { class: found.is_allowed ? "good" : "bad" }, found.is_allowed ? "Yes. " : "No. "), found.reason);
    };
    const permission = (one) => element("li", tag(one.kind), " ", mono(one.range));
    return [
      !is_enabled && element("p", { class: "problem" }, "Authentication is disabled: everybody who reaches a member may do everything."),
      users.length > 0 && element("form", { class: "panel question", onsubmit: reporting(ask) }, element("div", { class: "toolbar" }, "May", user, action, key, element("button", { class: "primary" }, "Check")), result),
      heading("Users", users.length),
      table([["User", (one) => one.name], ["Roles", (one) => one.roles.join(", ")]], users, "There are no users."),
      heading("Roles", roles.length),
      table([["Role", (one) => one.name], ["Permissions", (one) => (one.name === "root" ? "everything" : element("ul", one.permissions.map(permission)))]], roles, "There are no roles."),
    ];
  },
};

document.getElementById("view").append(tabs, content);
const chosenSection = () => (Object.hasOwn(SECTIONS, location.hash.slice(1)) ? location.hash.slice(1) : parameters.has("lease") ? "leases" : "connections");
addEventListener("hashchange", () => show(chosenSection()));
show(chosenSection());
