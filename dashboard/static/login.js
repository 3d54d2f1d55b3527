/** Logging in as a user of the store. */

import { element } from "./parts/element.js";
import { post, setSession } from "./parts/server.js";

const user = element("input", { name: "user", autocomplete: "username", required: true, autofocus: true });
const password = element("input", { name: "password", type: "password", autocomplete: "current-password" });
const reason = element("p", { class: "bad", role: "alert" });

async function logIn(event) {
  event.preventDefault();
  reason.textContent = "";
  try {
    setSession((await post("cluster/login", { user: user.value, password: password.value })).token);
    const next = new URL(new URLSearchParams(location.search).get("next") || "/", location.origin);
    location.assign(next.origin === location.origin ? next : "/");
  } catch (error) {
    reason.textContent = error.message;
    password.select();
  }
}

document.getElementById("view").append(
  element(
    "form",
    { class: "panel", onsubmit: logIn },
    element("h1", "Log in"),
    element("p", { class: "soft" }, "Use the name and password of a user of the cluster. If you have started the dashboard with a certificate or password, open the link that it has printed."),
    element("label", "User", user),
    element("label", "Password", password),
    reason,
    element("button", { class: "primary" }, "Log in"),
  ),
);
user.focus();
