/** Requests to the dashboard's server. Each has the login of this browser in a header, which other sites cannot send. */

const RETRY_MS = [500, 1000, 2000, 5000];

/** An error that the server reports; `status` is 0 if it cannot be reached. */
export class ServerError extends Error {
  constructor(text, status) {
    super(text);
    this.status = status;
  }
}

/** Return the login of this browser, or "". */
export const session = () => localStorage.getItem("session") || "";

/** Remember a login, or forget it with "". */
export function setSession(token) {
  if (token) localStorage.setItem("session", token);
  else localStorage.removeItem("session");
}

// The link that `actd dashboard` prints has a login in its fragment, which browsers send to no server.
if (location.hash.startsWith("#login=")) {
  setSession(location.hash.slice("#login=".length));
  history.replaceState(null, "", location.pathname + location.search);
}

/** Return the JSON that the server answers to a GET of `/api/PATH`. */
export async function get(path, parameters = {}, options = {}) {
  return (await request(path, parameters, options)).json();
}

/** Send `body` as JSON to `/api/PATH` and return the answer. */
export async function post(path, body = {}) {
  const headers = { "Content-Type": "application/json" };
  return (await request(path, {}, { method: "POST", body: JSON.stringify(body), headers })).json();
}

/**
 * Call `onMessage` with each message of an endless response. Return a function that ends it.
 *
 * A lost connection is opened again. There is none while the page is hidden.
 * @param {(state: "open" | "lost" | "failed" | "ended", error?: Error) => void} onState
 */
export function listen(path, parameters, onMessage, onState = () => {}) {
  let controller = null;
  let timer = 0;
  let failures = 0;
  const begin = async () => {
    const own = (controller = new AbortController());
    try {
      const response = await request(path, typeof parameters === "function" ? parameters() : parameters, { signal: own.signal });
      onState("open");
      for await (const message of lines(response.body)) {
        failures = 0;
        if (message.failure) throw new ServerError(message.failure.error, message.failure.status);
        onMessage(message);
      }
      stop();
      onState("ended");
    } catch (error) {
      if (own.signal.aborted) return;
      const isLost = !(error instanceof ServerError) || error.status === 0 || error.status === 503;
      onState(isLost ? "lost" : "failed", error);
      if (isLost) timer = setTimeout(begin, RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
    }
  };
  const pause = () => {
    clearTimeout(timer);
    controller?.abort();
  };
  const onVisibility = () => {
    pause();
    if (!document.hidden) begin();
  };
  const stop = () => {
    document.removeEventListener("visibilitychange", onVisibility);
    pause();
  };
  document.addEventListener("visibilitychange", onVisibility);
  if (!document.hidden) begin();
  return stop;
}

/**
 * Call `update` now and at intervals while the page is visible. Return a function that ends this.
 *
 * `update` can return a longer time until the next call.
 */
export function repeat(update, intervalMs) {
  let timer = 0;
  let isStopped = false;
  const run = async () => {
    clearTimeout(timer);
    const pauseMs = document.hidden ? 0 : await update();
    clearTimeout(timer);
    if (!isStopped) timer = setTimeout(run, Math.max(intervalMs, pauseMs || 0));
  };
  const onVisibility = () => document.hidden || run();
  document.addEventListener("visibilitychange", onVisibility);
  run();
  return () => {
    isStopped = true;
    clearTimeout(timer);
    document.removeEventListener("visibilitychange", onVisibility);
  };
}

async function request(path, parameters, options) {
  const url = new URL(`/api/${path}`, location.origin);
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined && value !== null && value !== "") url.searchParams.set(name, value);
  }
  let response;
  try {
    response = await fetch(url, { ...options, headers: { ...options.headers, "Dashboard-Session": session() } });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new ServerError("The dashboard does not answer. Is it still running?", 0);
  }
  if (response.ok) return response;
  if (response.status === 401 && location.pathname !== "/login") {
    setSession("");
    location.assign(`/login?next=${encodeURIComponent(location.pathname + location.search)}`);
  }
  const text = await response.text();
  throw new ServerError(errorText(text), response.status);
}

function errorText(text) {
  try {
    return JSON.parse(text).error;
  } catch {
    return text;
  }
}

async function* lines(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop();
    for (const part of parts) if (part) yield JSON.parse(part);
  }
}
