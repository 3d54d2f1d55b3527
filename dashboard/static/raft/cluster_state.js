/** The state of a cluster, built from the records that `actors/raft/trace.py` describes. */

const SPANS_MAX = 5000;

/** The label of each status. "stopped" includes crashes, so its label differs from the button for a clean shutdown. */
export const STATUS_TEXT = { leader: "leader", follower: "follower", candidate: "candidate", stopped: "down", paused: "paused", silent: "no contact", running: "no reports" };

/** Return what a member is now: leader, follower, candidate, stopped, paused, silent, or running if it has sent no report but is not known to be down. */
export function statusOf(member) {
  if (member.process === "stopped" || member.process === "paused") return member.process;
  if (member.is_running === false) return "stopped";
  if (!member.role && (member.answers || member.process === "external")) return "running";
  if (!member.role || member.isSilent) return "silent";
  return member.role === "pre_candidate" ? "candidate" : member.role;
}

export class Cluster {
  constructor() {
    /** By id. Each has the fields of its last state, and `spans`: since when it had which status. */
    this.members = new Map();
    this.elections = new Map();
    this.losses = [];
    this.faults = [];
    this.time = 0;
  }

  /** Return the members in the order of their names. */
  get list() {
    return [...this.members.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  }

  get leader() {
    const leaders = this.list.filter((member) => statusOf(member) === "leader");
    return leaders.sort((a, b) => b.term - a.term)[0] ?? null;
  }

  nameOf(id) {
    return this.members.get(id)?.name || id;
  }

  member(id) {
    if (!this.members.has(id)) this.members.set(id, { id, name: id, spans: [] });
    return this.members.get(id);
  }

  /** Add a record. Its time `at` is in milliseconds, on the same clock for all members. */
  apply(record) {
    this.time = Math.max(this.time, record.at);
    if (record.type === "state") this.#applyState(record);
    else if (record.type === "event") this.#applyEvent(record);
    else if (record.type === "fault") this.faults.push(record);
  }

  /** Change what is known about a member from elsewhere: whether its process runs, or whether it is silent. */
  change(id, fields, at) {
    const member = this.member(id);
    Object.assign(member, fields);
    const status = statusOf(member);
    if (member.spans.at(-1)?.status === status) return;
    member.spans.push({ from: at, status });
    if (member.spans.length > SPANS_MAX) member.spans.shift();
  }

  /** Add members that only the demo's launcher names. The first report with their ids replaces them. */
  addPlaceholders(names) {
    for (const name of names) this.member(name).isPlaceholder = true;
  }

  #applyState({ type, at, member: id, members, ...fields }) {
    if (members) {
      for (const one of members) Object.assign(this.member(one.id), { name: one.name || one.id, votes: one.votes });
      for (const placeholder of [...this.members.values()].filter((one) => one.isPlaceholder)) {
        this.members.delete(placeholder.id);
        const named = members.find((one) => one.name === placeholder.name);
        if (named) Object.assign(this.member(named.id), { process: placeholder.process, spans: placeholder.spans });
      }
      const known = new Set(members.map((one) => one.id));
      if (fields.role === "leader") for (const other of [...this.members.keys()]) if (!known.has(other)) this.members.delete(other);
    }
    this.change(id, { ...fields, stateAt: at }, at);
  }

  #applyEvent({ at, member, event, fields }) {
    if (event === "leader_lost") {
      this.losses.push({ at, kind: "silent", since: at - fields.silent_ms, leader: fields.leader, by: member, isGone: fields.gone });
    } else if (event === "leader_stepped_down") {
      this.losses.push({ at, kind: "stepped_down", since: at, leader: member, reason: fields.reason });
    } else if (event === "transfer_started") {
      this.losses.push({ at, kind: "transfer", since: at, leader: member });
    } else if (event === "election_started" && !fields.pre_vote) {
      this.#election(fields.term, at).candidates.add(member);
    } else if (event === "leader_elected") {
      const votes = String(fields.votes).split(" ");
      Object.assign(this.#election(fields.term, at), { winner: member, votes, electedAt: at });
    }
  }

  #election(term, at) {
    if (!this.elections.has(term)) this.elections.set(term, { term, at, candidates: new Set(), winner: null, votes: [] });
    return this.elections.get(term);
  }
}
