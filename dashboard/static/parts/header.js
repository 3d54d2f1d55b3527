/** The right part of the header: members, revision, user and colours. It is the same on each page. */

import { element, replace } from "./element.js";
import { count } from "./format.js";
import { get, post, repeat, session, setSession } from "./server.js";

const INTERVAL_MS = 3000;
const place = document.getElementById("cluster");
const state = element("span", { class: "members" });
const user = element("span");
const theme = element("button", { class: "quiet", onclick: switchTheme });
/** The names of the members whose client port has answered in the last update. */
export let answering = new Set();

function showTheme() {
  const chosen = localStorage.getItem("theme") || "";
  const isDark = chosen ? chosen === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  if (chosen) document.documentElement.dataset.theme = chosen;
  replace(theme, isDark ? "Light" : "Dark");
  theme.title = `Use ${isDark ? "light" : "dark"} colours`;
  return isDark;
}

function switchTheme() {
  localStorage.setItem("theme", showTheme() ? "light" : "dark");
  showTheme();
}

function member(one) {
  const role = one.is_down ? "down" : one.is_leader ? "leader" : one.is_learner ? "learner" : "follower";
  return element("span", { class: `member ${role}`, title: `${one.name || one.id}: ${one.is_down ? "does not answer" : role}` }, one.name || one.id);
}

async function update() {
  try {
    const cluster = await get("cluster/");
    answering = new Set(cluster.members.filter((one) => one.name && !one.is_down).map((one) => one.name));
    const revision = element("span", { class: "revision", title: "Revision of the store" }, "rev ", count(cluster.revision));
    replace(state, cluster.members.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true })).map(member), revision);
    replace(user, cluster.user && element("button", { class: "quiet", onclick: logOut }, `Log out ${cluster.user}`));
  } catch (error) {
    answering = new Set();
    replace(state, element("span", { class: "bad" }, error.status === 401 ? "" : error.message));
  }
}

async function logOut() {
  await post("cluster/logout").catch(() => {});
  setSession("");
  location.assign("/login");
}

showTheme();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", showTheme);
place.append(state, user, theme);
addEventListener("memberschange", update);
if (location.pathname !== "/login" || session()) repeat(update, INTERVAL_MS);
