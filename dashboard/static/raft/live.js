/** Reads the reports of all members as they happen, and brings their records into one order. */

import { listen } from "../parts/server.js";
import { isElectionMessage } from "./animation_timing.js";

const ORDER_MS = 120;
const SAME_CLOCK_MS = 50;
const NEW_CLOCK_MS = 5000;
const SILENT_MS = 1500;
const EVENTS_MAX = 5000;
/** As in `actors/raft/trace.py`: with this many new entries in a report, a member reports less often. */
const BUSY_ENTRIES_MIN = 10;
/** The time that the animation of an election needs. */
const ELECTION_MS = 5000;
/** The time in which the first report of a member is passed on and drawn. */
const FIRST_REPORT_MS = 400;

export class LiveSource {
  /**
   * @param {(record: object) => void} onRecord
   * @param {(member: string, isSilent: boolean) => void} onSilence
   * @param {(state: string, error?: Error) => void} onState see `listen`
   * @param {() => void} onUrgent is called when a member appears or an election runs; these records need a `flush` soon
   */
  constructor(onRecord, onSilence, onState, onUrgent) {
    this.onRecord = onRecord;
    this.onSilence = onSilence;
    this.onUrgent = onUrgent;
    this.lastIndex = Infinity;
    this.busyUntil = 0;
    this.urgentUntil = 0;
    this.clocks = new Map();
    this.quietUntil = new Map();
    this.seen = new Set();
    this.waiting = [];
    this.stop = listen("raft/events", {}, (report) => this.#receive(report), onState);
  }

  /** Whether the leader gets many writes, and nothing urgent happens. */
  get isBusy() {
    return this.urgentUntil < performance.now() && performance.now() < this.busyUntil;
  }

  #receive(report) {
    const now = performance.now();
    const known = this.clocks.get(report.member) ?? Infinity;
    const offset = now - report.now;
    const isNew = Math.abs(offset - known) > NEW_CLOCK_MS;
    this.clocks.set(report.member, isNew ? offset : Math.min(known, offset));
    const state = report.records.at(-1);
    // A follower without messages of a leader reports nothing until its election timeout ends.
    this.quietUntil.set(report.member, now + SILENT_MS + (state.timeout_in_ms ?? 0));
    for (const record of report.records) this.waiting.push({ ...record, member: report.member, ownAt: record.at, received: now });
    if (state.role === "leader") {
      if (state.last - this.lastIndex >= BUSY_ENTRIES_MIN) this.busyUntil = now + SILENT_MS;
      this.lastIndex = state.last;
    }
    const isElection = report.records.some(isElectionMessage);
    if (!isElection && !isNew) return;
    this.urgentUntil = Math.max(this.urgentUntil, now + (isElection ? ELECTION_MS : FIRST_REPORT_MS));
    this.onUrgent();
  }

  /** Pass on the records that have waited for `ORDER_MS`, and which members are silent. */
  flush() {
    const now = performance.now();
    const offsets = [...this.clocks.values()];
    const isOneMachine = Math.max(...offsets) - Math.min(...offsets) < SAME_CLOCK_MS;
    const due = this.waiting.filter((record) => record.received <= now - ORDER_MS);
    this.waiting = this.waiting.slice(due.length);
    for (const record of due) record.at += isOneMachine ? Math.min(...offsets) : this.clocks.get(record.member);
    due.sort((a, b) => a.at - b.at);
    for (const record of due) if (!this.#isRepeated(record)) this.onRecord(record);
    for (const [member, until] of this.quietUntil) this.onSilence(member, now > until);
  }

  /** Each new stream begins with the earlier events of its member. */
  #isRepeated(record) {
    if (record.type !== "event") return false;
    const key = `${record.member} ${record.ownAt} ${record.event} ${JSON.stringify(record.fields)}`;
    if (this.seen.has(key)) return true;
    if (this.seen.size > EVENTS_MAX) this.seen.clear();
    this.seen.add(key);
    return false;
  }
}
