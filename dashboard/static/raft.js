/** The Raft view: what the members of a cluster do, live, or in a recorded run of the simulator. */

import { element, replace } from "./parts/element.js";
import { duration } from "./parts/format.js";
import { answering } from "./parts/header.js";
import { failure, reporting } from "./parts/notice.js";
import { Cluster, statusOf } from "./raft/cluster_state.js";
import { Director } from "./raft/animation_timing.js";
import { sentenceOf, showElections } from "./raft/elections.js";
import { LiveSource } from "./raft/live.js";
import { describeFault, lookOf } from "./raft/message_styles.js";
import { Controls, MembersTable } from "./raft/member_table.js";
import { parseRecording, Replay, showPlayer, SLOW_SPEED } from "./raft/replay.js";
import { Stage } from "./raft/stage.js";
import { Timeline } from "./raft/timeline.js";

const TICK_MS = 60;
const DRAW_MS = 120;
/** Without a GPU, each frame takes CPU time from nodes on the same machine. So nothing moves while they are busy. */
const BUSY_TICK_MS = 3000;
const CONNECT_TIMEOUT_MS = 5000;
const CONNECTING = "Connecting to the members…";
const NONE_RUNS = "No member runs. Start or continue the members in the table below.";
const NONE_REPORTS = "No member answers at the dashboard's endpoints. Check --endpoints: they can be the client URLs.";
const REFUSALS = { 403: "Only users with the role root can watch the members.", 501: "etcd does not report what Raft does; only actd does. The view Health shows its members." };
const LEGEND = [["leader", "leader"], ["follower", "follower, with its election timer"], ["candidate", "candidate, asks for votes"], ["committed", "committed entry, with its term"], ["durable", "on disk"], ["new", "in memory"], ["sent", "moving: heartbeat or entries"], ["reply", "moving: reply"], ["down", "timeline: down or paused"]];

let cluster = new Cluster();
/** The recording that is shown, or null. */
let replay = null;
/** The whole recording, for the time line. */
let whole = null;
let live = null;

const view = document.getElementById("view");
const sentence = element("p", { class: "sentence", "aria-live": "polite" }, CONNECTING);
const elections = element("ol", { class: "elections" });
const timeline = new Timeline();
const busy = element("span", { class: "tag", hidden: true }, `many writes: one picture every ${BUSY_TICK_MS / 1000} s`);
const player = element("div", { class: "player toolbar", hidden: true });
const source = element("span", { class: "source" });
const controls = new Controls(showControls, addFault, () => (live?.isBusy ? BUSY_TICK_MS : 0));
const stage = new Stage((a, b) => controls.run(stage.isCut(a, b) ? "repair" : "cut", a, b));
const table = new MembersTable(controls);
const director = new Director(applyRecord, sendMessage);

function applyRecord(record) {
  const shown = record.type === "fault" ? describeFault(record) : record;
  cluster.apply(shown);
  const text = shown.text ?? (shown.type === "event" ? sentenceOf(cluster, shown) : "");
  // A new page gets earlier events too.
  if (text && (replay || performance.now() - record.at < 10_000)) replace(sentence, text);
}

function sendMessage(record, ms) {
  const isWhole = replay !== null && (!replay.isPlaying || replay.speed <= SLOW_SPEED);
  const target = cluster.members.get(record.to);
  const isCut = stage.isCut(cluster.nameOf(record.member), cluster.nameOf(record.to));
  const arrives = record.arrives ? record.arrives.length > 0 : !isCut && target !== undefined && !["stopped", "paused", "silent"].includes(statusOf(target));
  const message = { from: record.member, to: record.to, arrives, ...lookOf(record, isWhole) };
  if (live?.isBusy) stage.place(message);
  else stage.send(message, ms);
  return arrives && !live?.isBusy;
}

function addFault({ node, what }) {
  cluster.faults.push({ node, what, isLoss: true, at: performance.now() });
  replace(sentence, `${node} ${what}.`);
}

function showControls({ members, cuts }) {
  if (replay) return;
  stage.showLinks(cuts, members !== null);
  const processes = Object.values(members ?? {});
  if (members && !cluster.members.size && !processes.includes("running")) {
    cluster.addPlaceholders(Object.keys(members));
    if (!processes.includes("external")) replace(sentence, NONE_RUNS);
  }
  const changed = cluster.list.filter((member) => members?.[member.name] !== member.process);
  for (const member of changed) cluster.change(member.id, { process: members?.[member.name] }, performance.now());
  if (!changed.length) return;
  tick();
  dispatchEvent(new Event("memberschange"));
}

/** A member without an endpoint for the dashboard sends no reports, but it is not known to be down. */
function markAnswering() {
  for (const member of cluster.members.values()) {
    const answers = answering.has(member.name);
    if (!member.role && answers !== member.answers) cluster.change(member.id, { answers }, performance.now());
  }
}

// --- drawing ---------------------------------------------------------------------------------------

let timer = 0;
let drawnAt = 0;
let listed = "";

function now() {
  if (replay) return replay.at;
  // The reports of busy members are rare. Their election timers are reset many times in between.
  return live?.isBusy ? null : performance.now();
}

function tick() {
  clearTimeout(timer);
  stage.removePlaced();
  live?.flush();
  draw();
  timer = setTimeout(tick, live?.isBusy ? BUSY_TICK_MS : TICK_MS);
}

function draw() {
  if (document.hidden || performance.now() - drawnAt < DRAW_MS) return;
  drawnAt = performance.now();
  busy.hidden = !live?.isBusy;
  if (!replay) markAnswering();
  stage.draw(cluster, now());
  table.draw(cluster, !replay);
  const seconds = replay ? 0 : Math.floor(performance.now() / 1000);
  const key = `${cluster.elections.size} ${cluster.leader?.id} ${cluster.leader?.term} ${seconds}`;
  if (key === listed) return;
  listed = key;
  const ago = (at) => (replay ? `at ${duration(at / 1000)}` : `${duration(Math.max(1, Math.floor((performance.now() - at) / 1000)))} ago`);
  showElections(elections, cluster, ago);
  if (!replay) timeline.drawLive(cluster);
}

// --- live and recorded -----------------------------------------------------------------------------

function showLive() {
  replay?.pause();
  [replay, whole] = [null, null];
  start(new Cluster());
  player.hidden = true;
  replace(source, element("span", { class: "tag good" }, "live"));
  replace(sentence, CONNECTING);
  setTimeout(() => sentence.textContent === CONNECTING && replace(sentence, NONE_REPORTS), CONNECT_TIMEOUT_MS);
  let hasState = false;
  live = new LiveSource(
    (record) => {
      if (record.type === "state" && !hasState) replace(sentence, "");
      hasState ||= record.type === "state";
      director.push(record);
    },
    (id, isSilent) => {
      const member = cluster.members.get(id);
      if (member && Boolean(member.isSilent) !== isSilent) cluster.change(id, { isSilent }, performance.now());
    },
    onConnection,
    tick,
  );
}

function onConnection(state, error) {
  if (state === "lost") replace(source, element("span", { class: "tag bad" }, "not connected"));
  else if (state === "open") replace(source, element("span", { class: "tag good" }, "live"));
  else if (error) replace(sentence, REFUSALS[error.status] ?? error.message);
  view.classList.toggle("refused", state === "failed");
}

function start(next) {
  view.classList.remove("refused");
  director.clear();
  stage.clear();
  cluster = next;
  listed = "";
  drawnAt = 0;
}

function showRecording(text) {
  const { run, records, end } = parseRecording(text);
  replay?.pause();
  live?.stop();
  live = null;
  whole = new Cluster();
  for (const record of records) whole.apply(record.type === "fault" ? describeFault(record) : record);
  replay = new Replay(records, end.at, director, (earlier, at) => {
    start(new Cluster());
    for (const record of earlier) if (record.type !== "message") cluster.apply(record.type === "fault" ? describeFault(record) : record);
    cluster.time = at;
    draw();
  });
  stage.showLinks([], false);
  const result = end.failure ? element("span", { class: "tag bad" }, "failed") : element("span", { class: "tag good" }, "passed");
  replace(source, element("b", `Seed ${run.seed}`), result, element("code", { title: run.command }, run.command));
  timeline.drawRecording(whole, end.at);
  showPlayer(player, replay, { onEnd: () => end.failure && replace(sentence, end.failure), onBack: showLive });
  replay.seek(0);
  replay.playNextElection();
  tick();
}

const file = element("input", { type: "file", hidden: true, onchange: reporting(async () => { if (file.files[0]) showRecording(await file.files[0].text()); file.value = ""; }) });
const openFile = element("button", { class: "quiet", title: "python -m tools.simulate --seed 7 --record run.trace", onclick: () => file.click() }, "Open a recording…");

replace(
  view,
  element("section", { class: "panel stage", "aria-label": "Members and messages" }, element("div", { class: "toolbar" }, source, busy, element("span", { class: "spacer" }), file, openFile), sentence, stage.node, element("ul", { class: "legend" }, LEGEND.map(([kind, text]) => element("li", { class: kind }, text)))),
  element("section", { class: "panel history" }, element("h2", "Elections"), elections),
  element("section", { class: "panel time" }, timeline.node, player),
  element("section", { class: "panel facts" }, table.node),
);
addEventListener("dragover", (event) => event.preventDefault());
addEventListener("drop", (event) => {
  event.preventDefault();
  event.dataTransfer.files[0]?.text().then(showRecording).catch(failure);
});
showLive();
tick();
