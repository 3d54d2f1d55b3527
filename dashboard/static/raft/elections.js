/** Elections in words: why the previous leader was lost, who asked for votes, and who gave them. */

import { element, replace } from "../parts/element.js";

const SHOWN_MAX = 12;
/** A loss of the leader that is longer ago than this is not the reason of an election. */
const REASON_MS = 20_000;
const seconds = (ms) => `${(ms / 1000).toFixed(ms < 1000 ? 2 : 1)} s`;

/** Return a sentence about a record that changes who leads, or "". */
export function sentenceOf(cluster, record) {
  const name = cluster.nameOf(record.member);
  const { fields = {} } = record;
  switch (record.event) {
    case "leader_lost":
      if (fields.gone) return `${name} finds that its leader ${cluster.nameOf(fields.leader)} refuses connections.`;
      return `${name} has heard nothing from its leader ${cluster.nameOf(fields.leader)} for ${seconds(fields.silent_ms)}.`;
    case "election_started":
      return fields.pre_vote ? `${name} asks whether it would get votes for term ${fields.term}.` : `${name} is a candidate in term ${fields.term} and asks for votes.`;
    case "leader_elected":
      return `${name} leads term ${fields.term}.`;
    case "leader_stepped_down":
      return `${name} steps down: ${fields.reason}.`;
    case "transfer_started":
      return `${name} hands over leadership to ${cluster.nameOf(fields.target)}.`;
    default:
      return "";
  }
}

/** Return the elections, the newest first, each with the `previous` won one and the `loss` of its leader, if these are known. */
export function historyOf(cluster) {
  const found = [...cluster.elections.values()].sort((a, b) => b.term - a.term);
  return found.map((election, index) => {
    const until = election.electedAt ?? election.at;
    const previous = found.slice(index + 1).find((one) => one.winner);
    const from = Math.max(until - REASON_MS, previous?.electedAt ?? -Infinity);
    const losses = cluster.losses.filter((loss) => loss.at <= until && loss.at > from);
    // After a long outage, the leader of the term before has stepped down earlier than `REASON_MS`.
    const stepDown = previous?.term === election.term - 1 ? cluster.losses.find((one) => one.kind === "stepped_down" && one.leader === previous.winner && one.at > previous.electedAt && one.at <= until) : undefined;
    const loss = losses.find((one) => one.kind !== "silent") ?? losses.find((one) => one.by === election.winner) ?? losses[0] ?? stepDown;
    return { ...election, previous, loss, gapMs: loss && election.winner ? until - loss.since : null };
  });
}

/** Show the last elections in `place`. `ago` returns the text for a time. */
export function showElections(place, cluster, ago) {
  const elections = historyOf(cluster).slice(0, SHOWN_MAX);
  const items = elections.map((election, at) => electionItem(cluster, election, ago, at === 0));
  replace(place, items.length ? items : element("li", { class: "empty" }, "No election is known yet."));
}

function electionItem(cluster, election, ago, isNewest) {
  const { winner, term, candidates, gapMs } = election;
  const names = [...candidates].map((id) => cluster.nameOf(id));
  const open = isNewest ? `${names.join(" and ")} asked for votes` : `Nobody was elected: ${names.join(" and ")} asked`;
  const title = winner ? `${cluster.nameOf(winner)} was elected` : open;
  return element(
    "li",
    { class: winner ? "won" : "open" },
    element("div", { class: "headline" }, element("b", title), element("span", { class: "faint" }, ago(election.electedAt ?? election.at))),
    element("p", reasonOf(cluster, election)),
    winner && element("p", { class: "votes" }, `Term ${term} · votes of `, element("b", election.votes.map((id) => cluster.nameOf(id)).sort().join(", "))),
    gapMs !== null && gapMs >= 1 && element("p", { class: "faint" }, `${seconds(gapMs)} without a leader`),
  );
}

/** Return why an election of `historyOf` was necessary, as far as that is known. */
export function reasonOf(cluster, { loss, winner, term, previous }) {
  if (!loss && previous) return `${cluster.nameOf(previous.winner)} was the leader in term ${previous.term}.`;
  if (!loss) return winner && term === 1 ? "There was no leader before." : "";
  const leader = cluster.nameOf(loss.leader);
  if (loss.kind === "transfer") return `${leader} handed over leadership.`;
  if (loss.kind === "stepped_down") return `${leader} stepped down: ${loss.reason}.`;
  const fault = cluster.faults.filter((one) => one.node === leader && one.isLoss && one.at <= loss.at && one.at >= loss.since - 1000).at(-1);
  const subject = fault ? "it" : leader;
  const sign = loss.isGone ? `found that ${subject} refused connections` : `heard nothing from ${subject} for ${seconds(loss.at - loss.since)}`;
  return `${fault ? `${leader} ${fault.what}. ` : ""}${cluster.nameOf(loss.by)} ${sign}.`;
}
