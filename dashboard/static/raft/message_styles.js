/** How messages and faults look: their texts and classes. */

const FAULTS = [
  [/^power_cut/, "lost power", true],
  [/^stop$/, "was stopped", true],
  [/^kill(_group)?:/, "was killed", true],
  [/^pause:/, "was paused", true],
  [/^boot/, "starts", false],
];

/** Return the text and the class of a message. With `isWhole`, each has a text; otherwise only those of elections. */
export function lookOf(record, isWhole) {
  const text = (words) => (isWhole ? words : "");
  switch (record.kind) {
    case "RequestVote":
      return { text: record.pre_vote ? "pre-vote?" : "vote?", kind: "vote" };
    case "RequestVoteReply":
      return record.granted ? { text: "yes", kind: "granted" } : { text: "no", kind: "refused" };
    case "TimeoutNow":
      return { text: "take over", kind: "vote" };
    case "AppendEntries":
      return record.entries ? { text: text(record.entries === 1 ? "1 entry" : `${record.entries} entries`), kind: "entries" } : { text: text("commit"), kind: "heartbeat" };
    case "AppendEntriesReply":
      return { text: text(record.rejected ? "log differs" : "saved"), kind: record.rejected ? "refused" : "reply" };
    case "Heartbeat":
      return { text: text("heartbeat"), kind: "heartbeat" };
    default:
      return { text: text(record.kind === "HeartbeatReply" ? "ok" : words(record.kind)), kind: "reply" };
  }
}

/** Return a fault of a recording with `what` in words, and `isLoss` if its node cannot take part any more. */
export function describeFault(record) {
  const concernsRaft = record.actor === "supervisor" || record.actor === "raft";
  const known = concernsRaft && FAULTS.find(([pattern]) => pattern.test(record.what));
  if (known) return { ...record, what: known[1], isLoss: known[2], text: `${record.node} ${known[1]}.` };
  if (record.actor !== "fault") return record;
  return { ...record, text: record.what === "heal" ? "All faults end." : `Fault: ${words(record.what)}.` };
}

const words = (name) => name.replaceAll("_", " ").replace(/(?<=[a-z])[A-Z]/g, (letter) => ` ${letter}`).toLowerCase();
