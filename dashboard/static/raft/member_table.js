/** The table of members, with the controls of the demo. */

import { element, replace, setText } from "../parts/element.js";
import { count } from "../parts/format.js";
import { reporting } from "../parts/notice.js";
import { get, post, repeat } from "../parts/server.js";
import { STATUS_TEXT, statusOf } from "./cluster_state.js";

const INTERVAL_MS = 1000;
const LOSSES = { kill: "was killed", stop: "was stopped", pause: "was paused" };
const ACTIONS = {
  running: [
    ["Kill", "kill", "End its processes immediately, as a crash does"],
    ["Stop", "stop", "Shut it down cleanly: a leader hands over first"],
    ["Pause", "pause", "Freeze its processes"],
  ],
  paused: [
    ["Continue", "continue", "Let its processes run again"],
    ["Kill", "kill", "End its processes immediately, as a crash does"],
  ],
  stopped: [["Start", "start", "Start it again with its data"]],
};
const HELP = "Kill is a crash. Stop is a clean shutdown: a leader hands over first. Pause freezes a member. Click a line between two members to cut their link.";
const NO_REPORTS = "no reports: it has no ZeroMQ endpoint";
const COLUMNS = [["Member"], ["Role"], ["Term", "term"], ["Last", "last"], ["On disk", "durable"], ["Committed", "committed"], ["Applied", "applied"]];

/** The controls that the demo's launcher offers. */
export class Controls {
  /**
   * @param {(state: {members: object | null, cuts: string[][]}) => void} onChange
   * @param {() => number} pauseMs returns a longer time between two updates, or 0
   */
  constructor(onChange, onFault, pauseMs) {
    this.onChange = onChange;
    this.onFault = onFault;
    this.state = { members: null, cuts: [] };
    this.stop = repeat(async () => {
      this.#set(await get("raft/controls").catch(() => this.state));
      return pauseMs();
    }, INTERVAL_MS);
    this.run = reporting((action, member, other) => this.#run(action, member, other));
  }

  #set(state) {
    this.state = state;
    this.onChange(state);
    if (!state.members) this.stop();
  }

  async #run(action, member, other) {
    if (LOSSES[action]) this.onFault({ node: member, what: LOSSES[action] });
    this.#set(await post("raft/control", { action, member, other }));
  }
}

export class MembersTable {
  /** @param {Controls} controls */
  constructor(controls) {
    this.controls = controls;
    this.body = element("tbody");
    this.head = element("tr");
    this.help = element("caption", { class: "faint", hidden: true }, HELP);
    this.node = element("table", { class: "table members-table" }, this.help, element("thead", this.head), this.body);
    this.rows = new Map();
    this.layout = "";
  }

  /** Only a live cluster gets controls: the members of a recording have the same names. */
  draw(cluster, isLive) {
    const processes = isLive ? this.controls.state.members : null;
    const layout = cluster.list.map((member) => `${member.id} ${member.name} ${processes?.[member.name]} ${statusOf(member) === "leader"}`).join();
    if (layout !== this.layout) {
      this.layout = layout;
      this.help.hidden = !processes;
      const focused = document.activeElement?.dataset?.action;
      replace(this.head, COLUMNS.map(([title, field]) => element("th", { class: field && "number" }, title)), processes && element("th", "Demo"));
      this.rows = new Map(cluster.list.map((member) => [member.id, this.#row(member, processes)]));
      replace(this.body, [...this.rows.values()].map((row) => row.node));
      // Not another button of this member: who presses a key twice would start and then kill it.
      if (focused) (this.body.querySelector(`[data-action="${focused}"]`) ?? this.body.querySelector(`[data-member="${focused.split(" ")[0]}"]`))?.focus();
    }
    for (const member of cluster.list) {
      const row = this.rows.get(member.id);
      setText(row.role, statusOf(member) === "running" ? NO_REPORTS : STATUS_TEXT[statusOf(member)]);
      row.role.className = `role ${statusOf(member)}`;
      for (const [field, cell] of row.numbers) setText(cell, member[field] === undefined ? "" : count(member[field]));
    }
  }

  #row(member, processes) {
    const role = element("td");
    const numbers = COLUMNS.flatMap(([title, field]) => (field ? [[field, element("td", { class: "number mono", "data-title": title })]] : []));
    const actions = processes && element("td", { class: "wide" }, element("div", { class: "toolbar" }, this.#buttons(member, processes[member.name])));
    return { role, numbers, node: element("tr", element("th", { scope: "row", tabindex: -1, "data-member": member.name }, member.name), role, numbers.map(([, cell]) => cell), actions) };
  }

  #buttons(member, process) {
    if (process === "external") return element("span", { class: "faint" }, "started outside of the demo");
    const button = ([text, action, title]) =>
      element("button", { title, "aria-label": `${text} ${member.name}`, "data-action": `${member.name} ${action}`, onclick: () => this.controls.run(action, member.name) }, text);
    const transfer = ["Make leader", "transfer", "Ask the leader to hand over to this member"];
    const canLead = process === "running" && statusOf(member) !== "leader" && member.votes !== false;
    return [...(ACTIONS[process] ?? []), ...(canLead ? [transfer] : [])].map(button);
  }
}
