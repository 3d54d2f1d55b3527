/** The dialog that shows the plan of an undo, and carries it out. */

import { element, replace } from "../parts/element.js";
import { count } from "../parts/format.js";
import { notice, reporting } from "../parts/notice.js";
import { post } from "../parts/server.js";

const ACTIONS = { restore: "comes back", revert: "gets its old value", delete: "is deleted", changed: "stays: changed meanwhile", expired: "stays: its lease has ended, or it expires by v2" };
const keys = (number) => `${count(number)} ${number === 1 ? "key" : "keys"}`;

/** Ask whether to undo a revision below `prefix`, and call `onDone` after that is done. */
export function askToUndo({ prefix, revision, onDone }) {
  const options = { with_later: false, overwrite: false, leased: false };
  const plan = element("div");
  const close = element("button", { onclick: () => dialog.close() }, "Cancel");
  const showPlan = async () => {
    // Each plan has its own place and options, so that the button does what is shown above it.
    const [place, body] = [element("div", element("p", { class: "faint" }, "Comparing…"), close), { prefix, revision, ...options }];
    replace(plan, place);
    const found = await post("keys/undo", body).catch((error) => void replace(place.firstChild, element("span", { class: "bad" }, error.message)));
    if (!found || !place.isConnected) return;
    const apply = reporting(async () => {
      button.disabled = true;
      const { written } = await post("keys/undo", { ...body, seen_revision: found.revision }).finally(() => dialog.close());
      if (written < found.writes) notice(`Changed ${count(written)} of ${keys(found.writes)}; the others have changed since the plan.`, "bad");
      else notice(`Changed ${keys(written)}`);
      await onDone();
    });
    const button = element("button", { class: "primary", disabled: !found.writes, onclick: apply }, found.writes ? `Change ${keys(found.writes)}` : "Nothing to change");
    const rows = found.steps.map((step) => element("li", element("span", { class: "mono" }, step.key), element("span", { class: "soft" }, ACTIONS[step.action])));
    const more = found.total > rows.length && element("li", { class: "faint" }, `and ${count(found.total - rows.length)} more`);
    replace(place, element("ol", rows, more), element("div", { class: "toolbar" }, button, close));
  };
  const choice = (name, text) => {
    const onchange = (event) => {
      options[name] = event.target.checked;
      showPlan();
    };
    return element("label", element("input", { type: "checkbox", onchange }), " ", text);
  };
  const dialog = element(
    "dialog",
    { class: "undo", "aria-label": "Undo", onclose: () => dialog.remove() },
    element("h2", `Undo revision ${count(revision)} in `, element("span", { class: "mono" }, prefix || "all keys")),
    choice("with_later", "and all later changes"),
    choice("overwrite", "also keys that have changed meanwhile"),
    choice("leased", "also keys whose lease has ended; they get none"),
    plan,
  );
  document.body.append(dialog);
  dialog.showModal();
  showPlan();
}
