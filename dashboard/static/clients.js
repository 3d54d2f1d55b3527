/** The view "Clients": who uses the cluster, and what they hold. */

import { element, replace } from "./parts/element.js";
import { bytes, count, duration } from "./parts/format.js";
import { reporting } from "./parts/notice.js";
import { get, repeat } from "./parts/server.js";

const INTERVAL_MS = 3000;
const SILENT_MS = 30_000;
const ROWS_MAX = 500;
const SECTIONS = { connections: "Connections", leases: "Leases", locks: "Locks and elections", access: "Users and roles" };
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
      const isUsed = content.contains(document.activeElement) && document.activeElement.matches("input, select");
      if (!isUsed) replace(content, draw[name](found));
      return pauseMs[name]?.(found);
    } catch (error) {
      replace(content, element("p", { class: "empty bad" }, error.message));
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
  locks: ({ read }) => 20 * read.leases + read.keys / 2,
};

/** Return a table of the first items; `cellsOf` returns the cells of one. */
function table(head, items, cellsOf, empty) {
  if (!items.length) return element("p", { class: "panel empty" }, empty);
  const rows = items.slice(0, ROWS_MAX).map((item) => element("tr", cellsOf(item).map(cell)));
  return [
    items.length > ROWS_MAX && element("p", { class: "faint" }, `Shown are ${count(ROWS_MAX)}.`),
    element("table", { class: "table panel" }, element("thead", element("tr", head.map((name) => element("th", name)))), element("tbody", rows)),
  ];
}

const cell = (content) => element("td", content);
const mono = (text) => element("span", { class: "mono" }, text);
const keyLink = (key, text = key) => element("a", { class: "mono", title: key, href: `/keys?key=${encodeURIComponent(key)}` }, text);

/** Return one row for all connections of a program to a member. Without an address they cannot be told apart. */
function grouped(connections) {
  const groups = new Map();
  for (const one of connections) {
    const key = JSON.stringify([one.member.endpoint, one.protocol, one.name, one.address]);
    const group = groups.get(key);
    if (!group) {
      groups.set(key, { ...one, streams: [...one.streams], number: 1 });
      continue;
    }
    group.number += 1;
    group.streams.push(...one.streams);
    group.buffered_bytes += one.buffered_bytes;
    group.connected_ms = Math.max(group.connected_ms, one.connected_ms);
    group.silent_ms = Math.min(group.silent_ms, one.silent_ms);
  }
  return [...groups.values()];
}

/** Return the watchers of a member, each with its connection. */
function watchersOf(member) {
  const clients = new Map(member.connections.flatMap((one) => one.streams.map((stream) => [stream, one])));
  return member.watchers.map((watcher) => ({ ...watcher, member, client: clients.get(watcher.stream) }));
}

const draw = {
  connections({ members }) {
    const failed = members.filter((member) => member.error);
    const isOwn = (connection) => connection.name === "dashboard";
    const all = members.flatMap((member) => member.connections.filter((one) => !isOwn(one)).map((connection) => ({ ...connection, member })));
    const watchers = members.flatMap(watchersOf);
    const byStream = Map.groupBy(watchers, (one) => `${one.member.endpoint} ${one.stream}`);
    const worst = watchers.filter((one) => !one.client || !isOwn(one.client)).sort((a, b) => b.lag_revisions - a.lag_revisions);
    return [
      failed.map((member) => element("p", { class: "problem" }, `${member.name || member.endpoint} ${member.error}`)),
      element("h2", "Connections ", element("span", { class: "tag" }, count(all.length))),
      table(
        ["Member", "Client", "Protocol", "Connected for", "Watches", "Unread data"],
        grouped(all),
        (one) => [
          one.member.name,
          [one.name && element("span", one.name, " "), mono(one.address), one.number > 1 && element("span", { class: "tag" }, `${one.number} connections`)],
          one.protocol,
          [duration(one.connected_ms / 1000), one.silent_ms > SILENT_MS && element("span", { class: "faint" }, ` silent for ${duration(one.silent_ms / 1000)}`)],
          count(sum(one.streams.map((stream) => byStream.get(`${one.member.endpoint} ${stream}`)?.length ?? 0))),
          one.buffered_bytes ? bytes(one.buffered_bytes) : "",
        ],
        "Nobody is connected.",
      ),
      element("h2", "Watches ", element("span", { class: "tag" }, count(worst.length))),
      table(
        ["Keys", "Client", "Member", "Lag"],
        worst,
        (one) => [
          mono(one.range),
          one.client ? [one.client.name, " ", mono(one.client.address)] : "",
          one.member.name,
          one.lag_revisions ? element("span", { class: "tag warn" }, `${count(one.lag_revisions)} revisions`) : element("span", { class: "good" }, "up to date"),
        ],
        "Nobody watches keys.",
      ),
    ];
  },

  leases(found) {
    const chosen = parameters.get("lease");
    const leases = found.leases.sort((a, b) => (b.id === chosen) - (a.id === chosen) || a.ttl_s - b.ttl_s);
    return [
      element("h2", "Leases ", element("span", { class: "tag" }, count(found.count))),
      found.count > leases.length && element("p", { class: "faint" }, `Shown are ${count(leases.length)}.`),
      table(
        ["Lease", "Expires in", "", "Keys"],
        leases,
        (lease) => [
          mono(lease.id),
          `${duration(lease.ttl_s)} of ${duration(lease.granted_ttl_s)}`,
          element("meter", { min: 0, max: lease.granted_ttl_s, value: lease.ttl_s, "aria-label": "Remaining time" }),
          element("div", { class: "keys" }, lease.keys.map((key) => keyLink(key)), lease.key_count > lease.keys.length && `and ${count(lease.key_count - lease.keys.length)} more`, !lease.key_count && element("span", { class: "faint" }, "none")),
        ],
        "There are no leases.",
      ),
    ];
  },

  locks({ queues, read, count: leases }) {
    const expiry = (one) => one.ttl_s !== null && element("span", { class: "faint" }, `expires in ${duration(one.ttl_s)}`);
    const participant = (one) => element("li", keyLink(one.key, one.value || one.lease), " ", expiry(one));
    return [
      element("h2", "Locks and elections ", element("span", { class: "tag" }, count(queues.length))),
      read.leases < leases && element("p", { class: "faint" }, `Searched were ${count(read.leases)} of ${count(leases)} leases.`),
      table(
        ["Name", "", "Held by", "Waiting, in this order"],
        queues,
        (queue) => [mono(queue.name), element("span", { class: "tag" }, queue.kind), element("ul", participant(queue.holder)), queue.waiting.length ? element("ol", queue.waiting.map(participant)) : element("span", { class: "faint" }, "nobody")],
        "There are no locks and no elections.",
      ),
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
    const permission = (one) => element("li", element("span", { class: "tag" }, one.kind), " ", mono(one.range));
    return [
      !is_enabled && element("p", { class: "problem" }, "Authentication is disabled: everybody who reaches a member may do everything."),
      users.length > 0 && element("form", { class: "panel question", onsubmit: reporting(ask) }, element("div", { class: "toolbar" }, "May", user, action, key, element("button", { class: "primary" }, "Check")), result),
      element("h2", "Users ", element("span", { class: "tag" }, count(users.length))),
      table(["User", "Roles"], users, (one) => [one.name, one.roles.join(", ")], "There are no users."),
      element("h2", "Roles ", element("span", { class: "tag" }, count(roles.length))),
      table(["Role", "Permissions"], roles, (one) => [one.name, one.name === "root" ? "everything" : element("ul", one.permissions.map(permission))], "There are no roles."),
    ];
  },
};

document.getElementById("view").append(tabs, content);
const fromAddress = () => show(SECTIONS[location.hash.slice(1)] ? location.hash.slice(1) : parameters.has("lease") ? "leases" : "connections");
addEventListener("hashchange", fromAddress);
fromAddress();
