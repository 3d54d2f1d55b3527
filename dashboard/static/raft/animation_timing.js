/**
 * Decides when each record is shown. An election takes some milliseconds: here each of its messages gets `HOP_MS`, and
 * a member does nothing before the messages that cause it have arrived. Of all others only samples are shown.
 */

export const HOP_MS = 700;
const SAMPLE_MS = 1000;
const REPLY_AGE_MS = 1500;
const LAG_MS_MAX = 8000;
const ELECTION_KINDS = new Set(["RequestVote", "RequestVoteReply", "TimeoutNow"]);
const REPLIES = { AppendEntriesReply: true, HeartbeatReply: true };

export const isElectionMessage = (record) => ELECTION_KINDS.has(record.kind);

export class Director {
  /**
   * @param {(record: object) => void} apply shows a state or an event
   * @param {(record: object, ms: number) => boolean} send shows a message that travels for `ms`; returns whether it arrives
   */
  constructor(apply, send) {
    this.apply = apply;
    this.send = send;
    this.timer = 0;
    this.clear();
  }

  /** Forget everything that is not shown yet. */
  clear() {
    clearTimeout(this.timer);
    this.queue = [];
    /** By member: when it has received all messages that are shown. */
    this.ready = new Map();
    this.sampled = new Map();
    this.replies = new Map();
    this.busyUntil = 0;
  }

  /** Whether messages of an election are still travelling. */
  get isBusy() {
    return performance.now() < this.busyUntil;
  }

  /** Show a record now, or when its cause has been shown. With `isWhole`, show also a message that is no sample. */
  push(record, isWhole = false) {
    const now = performance.now();
    const at = Math.max(now, this.ready.get(record.member) ?? 0);
    if (at - now > LAG_MS_MAX) this.#catchUp();
    if (record.type !== "message") {
      this.#plan(at, () => this.apply(record));
    } else if (isWhole || isElectionMessage(record)) {
      this.#plan(at, () => this.send(record, HOP_MS));
      const arrival = at + HOP_MS;
      this.busyUntil = Math.max(this.busyUntil, arrival);
      if (record.arrives?.length !== 0) this.ready.set(record.to, Math.max(this.ready.get(record.to) ?? 0, arrival));
    } else if (REPLIES[record.kind]) {
      this.replies.set(`${record.member} ${record.to}`, { ...record, shownAt: now });
    } else if (record.kind === "AppendEntries" || record.kind === "Heartbeat") {
      this.#sample(record, now);
    }
  }

  #sample(record, now) {
    const link = `${record.member} ${record.to}`;
    if (now < this.busyUntil || now < (this.sampled.get(link) ?? 0)) return;
    this.sampled.set(link, now + SAMPLE_MS);
    if (!this.send(record, HOP_MS / 2)) return;
    this.#plan(now + HOP_MS / 2, () => {
      const reply = this.replies.get(`${record.to} ${record.member}`);
      if (reply && performance.now() - reply.shownAt < REPLY_AGE_MS) this.send(reply, HOP_MS / 2);
    });
  }

  /** Show everything at once: elections follow each other faster than they can be shown. */
  #catchUp() {
    const waiting = this.queue;
    this.clear();
    for (const each of waiting) each.run();
  }

  #plan(at, run) {
    if (at <= performance.now() && !this.queue.length) {
      run();
      return;
    }
    const place = this.queue.findIndex((one) => one.at > at);
    this.queue.splice(place < 0 ? this.queue.length : place, 0, { at, run });
    this.#arm();
  }

  #arm() {
    clearTimeout(this.timer);
    if (this.queue.length) this.timer = setTimeout(() => this.#runDue(), Math.max(0, this.queue[0].at - performance.now()));
  }

  #runDue() {
    while (this.queue.length && this.queue[0].at <= performance.now()) this.queue.shift().run();
    this.#arm();
  }
}
