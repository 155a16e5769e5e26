// The connection to the gateway, and the operator's actions. URLs are relative, so the page works under a path prefix.

const HOUR_REFRESH_MS = 10_000;
const SILENCE_LIMIT_MS = 10_000;  // without an event for this long, the gateway counts as unreachable
const RECONNECT_DELAY_MS = 2_000;
const TASK_REFRESH_MS = 500;
const NOTICE_MS = 10_000;
let token = sessionStorage.getItem("palm-token") ?? "", hourReadAt = -HOUR_REFRESH_MS, lastEventAt = null, noticeTimer, taskTimer;

const request = (path, options) => fetch(path, {...options, headers: token ? {Authorization: `Bearer ${token}`} : {}});

// Return the JSON body of the response, or throw the gateway's explanation.
async function requestJson(path, method = "GET") {
  const response = await request(path, {method});
  const body = await response.json().catch(() => null);
  if (!response.ok) throw new Error(body?.detail ?? `HTTP ${response.status}`);
  return body;
}

function notify(text) {
  byId("notice").textContent = printable(text);
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => byId("notice").textContent = "", NOTICE_MS);
}

const isConfirmed = question => confirm(printable(question));
const findInstance = id => view.snapshot.instances.find(instance => instance.id === id);
const findLetter = id => view.snapshot.letters.find(letter => String(letter.id) === id);

const ACTIONS = {
  async cancel(id) {
    const job = view.snapshot.jobs.find(job => job.job === id);
    if (!isConfirmed(`Cancel the ${job.is_calls ? "calls" : "job"} of ${job.client} to ${job.route}? The caller gets JobCancelled.`)) return;
    await requestJson(`jobs/${id.split("/").map(encodeURIComponent).join("/")}/cancel`, "POST");
    notify(`Cancelled the job to ${job.route}.`);
  },
  async drain(id) {
    const {server, host} = findInstance(id), isLast = view.snapshot.instances.filter(instance => instance.server === server).length === 1;
    const warning = isLast ? ` It is the last instance of ${server}.` : "";
    if (!isConfirmed(`Drain this instance of ${server} on ${host}? It finishes its messages and exits.${warning}`)) return;
    const {left} = await requestJson(`instances/${id}/drain`, "POST");
    notify(`Instance ${id.slice(0, 8)} of ${server} ${left ? "has drained and left" : "is draining"}.`);
  },
  async logs(id) {
    const {server, host} = findInstance(id), lines = await requestJson(`instances/${id}/logs`);
    byId("logs-title").textContent = `Recent logs of ${server} ${id.slice(0, 8)} on ${printable(host)}`;
    byId("log-lines").textContent = lines.map(line =>
      `${new Date(line.at_ms).toLocaleTimeString()} ${line.level.padEnd(7)} ${printable(line.text)}`).join("\n") || "Nothing has been logged.";
    byId("logs").showModal();
    byId("log-lines").scrollTop = byId("log-lines").scrollHeight;
  },
  async replay(id) {
    const {route} = findLetter(id), {results, first} = await requestJson(`dead-letters/${id}/replay`, "POST");
    notify(`Delivered to ${route}: ${results ? first : "no result"}${results > 1 ? ` and ${plural(results - 1, "more result")}` : ""}`);
  },
  async replayTask(id) {
    const replay = confirmed => requestJson(`task/replay?id=${encodeURIComponent(id)}&confirmed=${confirmed}`, "POST");
    const {risks} = await replay(false);
    if (risks.length) {
      if (!isConfirmed(`Replay task ${id} anyway? Note that ${risks.join("; ")}.`)) return;
      await replay(true);
    }
    notify(`Task ${id} will run again.`);
    await findTasks();
  },
  async cancelTask(id) {
    if (!isConfirmed(`Cancel task ${id}?`)) return;
    await requestJson(`tasks/${encodeURIComponent(id)}/cancel`, "POST");
    notify(`Cancelled task ${id}.`);
    await findTasks();
  },
  async resumeTasks(target) {
    await requestJson(`tasks/resume?${new URLSearchParams({target})}`, "POST");
    notify(`Resumed the tasks of ${target || "all servers"}.`);
  },
  async purge(id) {
    if (!isConfirmed(`Permanently delete this message to ${findLetter(id).route}?`)) return;
    await requestJson(`dead-letters/${id}`, "DELETE");
    notify("Deleted the dead letter.");
  },
};

byId("main").onclick = async event => {
  const {action, id} = event.target.dataset;
  if (action === "expand") {
    if (!view.expanded.delete(id)) view.expanded.add(id);
  } else if (action) {
    const done = ACTIONS[action](id).catch(error => notify(`${event.target.textContent} failed: ${error.message}`));
    view.pending.add(`${action} ${id}`);
    draw();
    await done;
    view.pending.delete(`${action} ${id}`);
  }
  if (action) draw();
};

async function findTasks() {
  if (shownTaskId() !== null) return;  // a task's own page refreshes itself
  const query = new URLSearchParams([...new FormData(byId("tasks").querySelector("form"))].filter(([, value]) => value));
  const tasks = String(query) ? await requestJson(`tasks?${query}&limit=${MAX_FOUND_TASKS}`) : null;
  view.foundTasks = tasks?.map(task => ({...task, is_cancelled: task.error?.error === "JobCancelled"}));
  draw();
}

// The task's page has its own requests, because the snapshot is rarely refreshed if the journal has millions of tasks.
async function followTask() {
  const id = shownTaskId();
  if (id === null) return;
  const task = document.hidden ? view.task : await requestJson(`task?${new URLSearchParams({id})}`).catch(error => ({problem: error.message}));
  if (id !== shownTaskId()) return;
  view.task = task;
  draw();
  clearTimeout(taskTimer);
  taskTimer = setTimeout(followTask, task?.finished_at ? 4 * TASK_REFRESH_MS : TASK_REFRESH_MS);
}

window.onhashchange = () => {
  const wasOnTask = !byId("task").hidden;
  view.task = undefined;
  draw();
  followTask();
  if (wasOnTask) byId(location.hash.slice(1))?.scrollIntoView();  // the section was hidden when the browser tried
};

byId("tasks").onsubmit = event => {
  event.preventDefault();
  findTasks().catch(error => notify(`The search failed: ${error.message}`));
};

// A dead letter's payload is fetched when it is opened. Toggle events do not bubble, so they are captured.
byId("dead-letters").addEventListener("toggle", async ({target}) => {
  const letter = findLetter(target.dataset.letter);
  if (!target.open || !letter || !view.mayOperate) return;
  view.payloads.set(letter.id, await requestJson(`dead-letters/${letter.id}`).then(
    ({payload}) => payload + (letter.bytes > new Blob([payload]).size ? "\n…" : ""), error => error.message));
  draw();
}, true);

function show(snapshot) {
  if (snapshot.error) return setConnection(false, snapshot.error);
  view.snapshot = snapshot;
  measureCpu(snapshot);
  draw();
  setConnection(true, "live");
}

function setConnection(isLive, text) {
  const problems = view.snapshot?.problem_count;
  if (byId("live").textContent !== printable(text)) byId("live").textContent = printable(text);
  byId("live").className = isLive ? "on" : "off";
  byId("main").className = isLive ? "" : "stale";
  document.title = !isLive ? "PALM (disconnected)" : problems ? `(${problems}) PALM` : "PALM";
}

async function refreshHour(signal) {
  if (performance.now() - hourReadAt < HOUR_REFRESH_MS) return;
  hourReadAt = performance.now();
  const response = await request("hour", {signal});
  if (response.ok) view.hour = await response.json();
}

async function listen() {  // uses fetch, because an EventSource cannot send a token
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_LIMIT_MS);
  try {
    const response = await request("events", {signal: silence.signal});
    if (response.status === 401 || response.status === 403) {
      byId("login").hidden = false;
      return setConnection(false, response.status === 403 ? (await response.json()).detail : token ? "the token is wrong" : "a token is required");
    }
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    view.mayOperate = response.headers.get("X-Palm-May-Operate") === "yes";
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await reader.read()).done;) {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_LIMIT_MS);
      lastEventAt = new Date();
      const events = (rest + chunk.value).split("\n\n");
      rest = events.pop();
      await refreshHour(silence.signal);
      if (events.length) show(JSON.parse(events.at(-1).slice("data: ".length)));
    }
  } catch (error) {
    console.info(String(error));
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
  setConnection(false, `no data from the gateway${lastEventAt ? ` since ${lastEventAt.toLocaleTimeString()}` : ""}`);
  setTimeout(listen, RECONNECT_DELAY_MS);
}

byId("login").onsubmit = event => {
  event.preventDefault();
  token = byId("token").value.trim();
  sessionStorage.setItem("palm-token", token);
  byId("login").hidden = true;
  listen();
};
document.onvisibilitychange = draw;
window.palmGateway = {show};
followTask();
listen();
