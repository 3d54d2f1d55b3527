/** The form for a value and its time to live. */

import { element } from "../parts/element.js";
import { reporting } from "../parts/notice.js";

/**
 * Return a form.
 * @param {{text: string, hasLease: boolean, isNew?: boolean, onCancel: () => void, onSave: (text: string, ttl: number | null) => Promise<void>}} options
 */
export function editor({ text, hasLease, isNew = false, onCancel, onSave }) {
  const value = element("textarea", { class: "mono", spellcheck: "false", "aria-label": "Value" });
  value.value = text;
  const seconds = element("input", { type: "number", min: 1, max: 9e9, value: 60, "aria-label": "Seconds", hidden: true });
  const expiry = element(
    "select",
    { "aria-label": "Expiry", onchange: () => (seconds.hidden = expiry.value !== "after") },
    hasLease && element("option", { value: "keep" }, "keeps its lease"),
    element("option", { value: "never" }, "never expires"),
    element("option", { value: "after" }, "expires after … seconds"),
  );
  const warning = element("p", { class: "invalid", role: "alert", hidden: true });
  const warn = (reason) => {
    warning.hidden = !reason;
    warning.textContent = `The stored value is valid JSON, but this one is not: ${reason}`;
    button.textContent = reason ? "Save anyway" : label;
  };
  value.addEventListener("input", () => warn(""));
  const save = reporting(async () => {
    const reason = warning.hidden && !jsonError(text) && jsonError(value.value);
    if (reason) return warn(reason);
    button.disabled = true;
    try {
      return await onSave(value.value, { keep: null, never: 0, after: Number(seconds.value) }[expiry.value]);
    } finally {
      button.disabled = false;
    }
  });
  const label = isNew ? "Create" : "Save";
  const button = element("button", { class: "primary", type: "submit", title: "Ctrl+Enter" }, label);
  const onKey = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
    if (event.key === "Escape") onCancel();
  };
  const submit = (event) => {
    event.preventDefault();
    save();
  };
  const form = element(
    "form",
    { class: "editor", onsubmit: submit, onkeydown: onKey },
    value,
    warning,
    element("div", { class: "toolbar" }, button, element("button", { type: "button", onclick: onCancel }, "Cancel"), element("span", { class: "spacer" }), expiry, seconds),
  );
  setTimeout(() => isNew || value.focus());
  return form;
}

/** Return why a text is not JSON, or "" if it is. */
function jsonError(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}
