/** Plays a recording of the simulator: `python -m tools.simulate --seed 7 --record run.trace`. */

import { element, replace } from "../parts/element.js";
import { count } from "../parts/format.js";
import { isElectionMessage } from "./animation_timing.js";

const TICK_MS = 40;
const SAME_ELECTION_MS = 200;
const FORMAT_VERSION = 1;
export const SLOW_SPEED = 0.05;
const SPEEDS = [[1, "real time"], [0.25, "4 × slower"], [SLOW_SPEED, "20 × slower"], [0.01, "100 × slower"]];

/** Return the lines of a recording. */
export function parseRecording(text) {
  let lines;
  try {
    lines = text.trim().split("\n").map((line) => JSON.parse(line));
  } catch {
    throw new Error("This file is not a recording of tools.simulate.");
  }
  const [run, ...records] = lines;
  if (run?.type !== "run" || run.version !== FORMAT_VERSION) throw new Error("This file is not a recording that this dashboard can show.");
  const end = records.at(-1)?.type === "end" ? records.pop() : { at: records.at(-1)?.at ?? 0, failure: "the recording is incomplete" };
  return { run, records, end };
}

export class Replay {
  /**
   * @param {object[]} records in the order of their times
   * @param {import("./animation_timing.js").Director} director shows them
   * @param {(records: object[], at: number) => void} jump shows the state after `records` without playing them
   */
  constructor(records, endAt, director, jump) {
    Object.assign(this, { records, endAt, director, jump });
    this.next = 0;
    this.at = 0;
    this.speed = 0.25;
    this.timer = 0;
    this.onChange = () => {};
  }

  get isPlaying() {
    return this.timer !== 0;
  }

  play() {
    if (this.isPlaying) return;
    if (this.at >= this.endAt) this.seek(0);
    let before = performance.now();
    this.timer = setInterval(() => {
      const now = performance.now();
      // The clock stands still while messages of an election travel, so that each can be seen.
      if (!this.director.isBusy) this.#advance(this.at + (now - before) * this.speed);
      before = now;
    }, TICK_MS);
    this.onChange();
  }

  pause() {
    clearInterval(this.timer);
    this.timer = 0;
    this.onChange();
  }

  /** Show the next message, change of a role, or fault. */
  step() {
    this.pause();
    let record;
    do {
      record = this.records[this.next];
      if (!record) return;
      this.next += 1;
      this.at = record.at;
      this.director.push(record, true);
    } while (!(record.type !== "state" || record.role || record.is_running !== undefined));
    this.onChange();
  }

  /** Play from the beginning of the next election. */
  playNextElection() {
    const steps = this.records.filter((record) => record.event === "leader_lost" || record.event === "election_started");
    const starts = steps.map((record) => record.at).filter((at, index, all) => !index || at - all[index - 1] > SAME_ELECTION_MS);
    const start = starts.find((at) => at > this.at + 1) ?? starts[0];
    if (start === undefined) return;
    this.seek(Math.max(0, start - 1));
    this.play();
  }

  seek(at) {
    this.director.clear();
    this.next = this.records.findIndex((record) => record.at > at);
    if (this.next < 0) this.next = this.records.length;
    this.at = at;
    this.jump(this.records.slice(0, this.next), at);
    this.onChange();
  }

  #advance(until) {
    let stopAt = Math.min(until, this.endAt);
    while (this.next < this.records.length && this.records[this.next].at <= stopAt) {
      const record = this.records[this.next];
      this.next += 1;
      this.director.push(record);
      // What follows in the same millisecond belongs to it; the rest waits until this message has arrived.
      if (isElectionMessage(record)) stopAt = Math.min(stopAt, record.at + 0.5);
    }
    this.at = stopAt;
    if (this.at >= this.endAt) this.pause();
    this.onChange();
  }
}

/**
 * Show the controls of a replay in `player`.
 * @param {{onEnd: () => void, onBack: () => void}} callbacks at the end of the recording, and to leave it
 */
export function showPlayer(player, replay, { onEnd, onBack }) {
  const { endAt } = replay;
  const position = element("input", { type: "range", min: 0, max: Math.ceil(endAt), step: 1, "aria-label": "Time in the run, in milliseconds", oninput: () => { const at = Number(position.value); replay.pause(); replay.seek(at); } });
  const play = element("button", { class: "primary", onclick: () => (replay.isPlaying ? replay.pause() : replay.play()) });
  const speed = element("select", { "aria-label": "Speed", onchange: () => (replay.speed = Number(speed.value)) }, SPEEDS.map(([value, text]) => element("option", { value, selected: value === replay.speed }, text)));
  const time = element("output", { class: "mono" });
  replay.onChange = () => {
    play.textContent = replay.isPlaying ? "Pause" : "Play";
    if (document.activeElement !== position || replay.isPlaying) position.value = replay.at;
    time.textContent = `${count(Math.round(replay.at))} ms`;
    if (replay.at >= endAt) onEnd();
  };
  replace(
    player,
    position,
    play,
    element("button", { onclick: () => replay.step(), title: "Show the next message, change or fault" }, "Step"),
    element("button", { onclick: () => replay.playNextElection() }, "Next election"),
    speed,
    time,
    element("span", { class: "spacer" }),
    element("button", { class: "quiet", onclick: onBack }, "Back to the cluster"),
  );
  player.hidden = false;
}
