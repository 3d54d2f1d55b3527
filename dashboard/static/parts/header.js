/** The right part of the header: members, revision, user and colours. It is the same on each page. */

import { element, replace } from "./element.js";
import { count } from "./format.js";
import { get, post, repeat, session, setSession } from "./server.js";

const INTERVAL_MS = 3000;
const place = document.getElementById("cluster");
const state = element("span", { class: "members" });
const user = element("span");
const theme = element("button", { class: "quiet", onclick: switchTheme });
const TITLES = { down: "does not answer", unknown: "works, but the dashboard has no endpoint of it" };
/** The names of the members that were not down in the last update. */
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
  const name = one.name || one.id;
  return element("span", { class: `member ${one.role}`, title: `${name}: ${TITLES[one.role] ?? one.role}` }, name);
}

async function update() {
  try {
    const cluster = await get("cluster/");
    answering = new Set(cluster.members.filter((one) => one.name && one.role !== "down").map((one) => one.name));
    const revision = cluster.revision > 0 && element("span", { class: "revision", title: "Revision of the store" }, "rev ", count(cluster.revision));
    replace(state, cluster.members.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true })).map(member), revision);
    replace(user, session() && element("button", { class: "quiet", onclick: logOut }, `Log out ${cluster.user}`));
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
