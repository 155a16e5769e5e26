// The stream of snapshots, and the operator's actions.

const HOUR_REFRESH_MS = 10_000;
const SILENCE_LIMIT_MS = 10_000;  // without an event for this long, the gateway counts as unreachable
const RECONNECT_DELAY_MS = 2_000;
const NOTICE_MS = 10_000;
const TOKEN_REFUSALS = [400, 403, 431];  // besides 401: the token is too long, or may not read
let noticeTimer;

// Show a notice. One that `stays` has a command to copy, and remains until the next notice or action.
function notify(text, stays = false) {
  if (session.signal.aborted) return;
  byId("notice").textContent = printable(text);
  clearTimeout(noticeTimer);
  if (!stays) noticeTimer = setTimeout(() => byId("notice").textContent = "", NOTICE_MS);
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
    const letter = findLetter(id), replay = resume => requestJson(`dead-letters/${id}/replay${resume ? "" : "?resume=false"}`, "POST");
    const outcome = await replay(true).catch(error => {
      if (error.status !== 409 || !error.message.includes("--no-resume")) throw error;
      return isConfirmed(`${error.message}\n\nReplay it from its first stage anyway?`) ? replay(false) : notify(error.message, true);
    });
    if (!outcome) return;
    const {results, first, route = letter.route} = outcome;
    notify(`Delivered to ${route}: ${results ? first : "no result"}${results > 1 ? ` and ${plural(results - 1, "more result")}` : ""}`);
  },
  async replayTask(id) {
    const replay = confirmed => requestJson(`task/replay?id=${encodeURIComponent(id)}&confirmed=${confirmed}`, "POST");
    let {risks, warning} = await replay(false);
    while (risks.length) {
      const shown = risks.join("; ");
      if (!isConfirmed(`${shown}\n\nReplay task ${id} anyway?`)) return notify(shown, true);
      // A refund may have run while the question was open, and the answer must not force that risk too.
      ({risks, warning} = await replay(false));
      if (risks.join("; ") === shown) ({risks, warning} = await replay(true));
    }
    notify(`Task ${id} will run again${warning ? `, but ${warning}` : ""}.`, Boolean(warning));
    followTasks();
  },
  async cancelTask(id) {
    if (!isConfirmed(`Cancel task ${id}?`)) return;
    await requestJson(`tasks/${encodeURIComponent(id)}/cancel`, "POST");
    notify(`Cancelled task ${id}.`);
    followTasks();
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
  const {action, id} = event.target.dataset, {pending, expanded} = view;
  if (action === "expand") {
    if (!expanded.delete(id)) expanded.add(id);
  } else if (action && event.detail < 2) {  // the second click of a double click is not aimed at anything
    notify("");
    const done = ACTIONS[action](id).catch(error => notify(`${event.target.textContent} failed: ${error.message}`, error.message.includes("`")));
    pending.add(`${action} ${id}`);
    draw();
    await done;
    pending.delete(`${action} ${id}`);
  }
  if (action) draw();
};

// A dead letter's payload is fetched when it is opened. Toggle events do not bubble, so they are captured.
byId("dead-letters").addEventListener("toggle", async ({target}) => {
  const letter = view.snapshot && findLetter(target.dataset.letter), {payloads} = view;
  if (!target.open || !letter || !view.mayOperate) return;
  payloads.set(letter.id, await requestJson(`dead-letters/${letter.id}`).then(
    ({payload}) => payload + (letter.bytes > new Blob([payload]).size ? "\n…" : ""), error => error.message));
  draw();
}, true);

function show(snapshot) {
  if (snapshot.error) return setConnection(snapshot.error);
  view.snapshot = snapshot;
  measureCpu(snapshot);
  setConnection("");
}

// `outage` says why the snapshot is out of date, or is "" if it is not.
function setConnection(outage) {
  const problems = view.snapshot?.problem_count;
  view.outage = outage;
  document.title = outage ? "PALM (disconnected)" : problems ? `(${problems}) PALM` : "PALM";
  draw();
}

async function refreshHour() {
  if (performance.now() - view.hourReadAt < HOUR_REFRESH_MS) return;
  const current = view;
  current.hourReadAt = performance.now();
  current.hour = await requestJson("hour", "GET", SILENCE_LIMIT_MS).catch(() => current.hour);
}

async function listen(signal) {  // uses fetch, because an EventSource cannot send a token
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_LIMIT_MS);
  try {
    const response = await request("events", "GET", silence);
    if (TOKEN_REFUSALS.includes(response.status)) signOut((await response.json().catch(() => null))?.detail ?? "the token is wrong");
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    view.mayOperate = response.headers.get("X-Palm-May-Operate") === "yes";
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await reader.read()).done;) {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_LIMIT_MS);
      view.lastEventAt = new Date();
      const events = (rest + chunk.value).split("\n\n");
      rest = events.pop();
      await refreshHour();
      if (events.length && !silence.signal.aborted) show(JSON.parse(events.at(-1).slice("data: ".length)));
    }
  } catch (error) {
    console.info(String(error));
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
  if (signal.aborted) return;
  setConnection(`no data from the gateway${view.lastEventAt ? ` since ${view.lastEventAt.toLocaleTimeString()}` : ""}`);
  await sleep(RECONNECT_DELAY_MS);
  if (!signal.aborted) listen(signal);
}

window.palmGateway = {show};
signIn(sessionStorage.getItem(TOKEN_KEY) ?? "");
