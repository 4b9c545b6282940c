// Requests to the server. Each carries the session's cookie and its key (see console.rs).

const KEY_ITEM = "arustio.key";

/** A failed request. `status` is 0 if the server did not respond. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function send(method, target, key, signal) {
  let response;
  try {
    response = await fetch(`api/${target}`, { method, signal, headers: { "X-Arustio-Key": key ?? "" } });
  } catch (error) {
    throw signal?.aborted ? error : new ApiError(0, "the console's server is not responding");
  }
  const body = await response.json().catch(() => null);
  if (!response.ok || body === null) {
    throw new ApiError(response.status, body?.message ?? `unexpected response (HTTP ${response.status})`);
  }
  return body;
}

/** Returns the query string for the parameters that have a value. */
export function query(parameters) {
  const pairs = Object.entries(parameters).filter(([, value]) => value);
  return pairs.map(([name, value]) => `${name}=${encodeURIComponent(value)}`).join("&");
}

/** Returns a view of views.rs. */
export function get(view, parameters = {}, signal = undefined) {
  return send("GET", `${view}?${query(parameters)}`, localStorage.getItem(KEY_ITEM), signal);
}

/** Exchanges the secret of a login URL for a session, and returns that session's description. */
export async function logIn(secret) {
  const { key, ...session } = await send("POST", "login", encodeURIComponent(secret));
  localStorage.setItem(KEY_ITEM, key);
  return session;
}

/** Returns the description of this browser's session, or null if it has not logged in. */
export async function currentSession() {
  return localStorage.getItem(KEY_ITEM) === null ? null : get("session");
}

/** Ends the session. Without its key, the browser cannot use it even if the request fails. */
export async function logOut() {
  const key = localStorage.getItem(KEY_ITEM);
  localStorage.removeItem(KEY_ITEM);
  await send("POST", "logout", key).catch(() => {});
}
