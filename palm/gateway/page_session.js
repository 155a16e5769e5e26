// The token, and the requests that carry it. URLs are relative, so the page works under a path prefix.

const TOKEN_KEY = "palm-token";
let token = "", session = new AbortController();  // signing out aborts the session's requests and ends its loops

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

// Send a request that `controller` or the end of the session can abort. If the token fails, the session ends.
async function request(path, method = "GET", controller = new AbortController()) {
  session.signal.addEventListener("abort", () => controller.abort(), {signal: controller.signal});
  const response = await fetch(path, {method, signal: controller.signal, headers: token ? {Authorization: `Bearer ${token}`} : {}});
  if (response.status === 401) signOut(token ? "the token is wrong" : "a token is required");
  return response;
}

// Return the JSON body of the response, or throw the gateway's explanation.
async function requestJson(path, method = "GET", timeoutMs = 0) {
  const controller = new AbortController(), timer = timeoutMs && setTimeout(() => controller.abort(new Error("no answer")), timeoutMs);
  try {
    const response = await request(path, method, controller);
    if (response.ok) return response.status === 204 ? null : await response.json();
    const problem = await response.json().catch(() => null);
    throw Object.assign(new Error(problem?.detail ?? `HTTP ${response.status}`), {status: response.status});
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
}

function signIn(newToken) {
  // A browser refuses to send most other characters, and a token file cannot contain any of them.
  if (/[^!-~]/.test(newToken)) return signOut("the token is wrong: it has a space, a curly quote or another non-ASCII character");
  session.abort();
  session = new AbortController();
  token = newToken;
  sessionStorage.setItem(TOKEN_KEY, token);
  byId("login").hidden = true;
  byId("sign-out").hidden = !token;
  setConnection(CONNECTING);
  listen(session.signal);
  followTasks();
}

// Forget the token and all that it has opened, and ask for another.
function signOut(reason) {
  session.abort();
  token = "";
  sessionStorage.removeItem(TOKEN_KEY);
  view = emptyView();
  byId("logs").close();
  for (const id of ["namespace", "notice", "logs-title", "log-lines"]) byId(id).textContent = "";
  for (const id of ["navigation", "task", ...Object.keys(VIEWS)]) fill(id, []);
  byId("login").hidden = false;
  byId("sign-out").hidden = true;
  setConnection(reason);
}

byId("login").onsubmit = event => {
  event.preventDefault();
  const typed = byId("token").value.trim();
  byId("token").value = "";
  signIn(typed);
};
byId("sign-out").onclick = () => signOut("signed out");
