// Keeps a task's page, or the found tasks, up to date. They have their own requests, because the snapshot is rarely
// refreshed if the journal has millions of tasks.

const TASK_REFRESH_MS = 500;
const SLOW_REFRESH_MS = 2_000;  // for a search, and for a task that has finished
const IDLE_FACTOR = 5;  // the pause after a search as a multiple of its duration, which limits the journal's load
const MAX_PAUSE_MS = 30_000;
const LATE_MS = 3_000;  // without an answer for this long, the previous one counts as out of date
const READ_TIMEOUT_MS = 60_000;  // long, because the gateway continues to wait for the journal anyway
let followedRead = null;

function followedPath() {
  const id = shownTaskId();
  return id !== null ? `task?${new URLSearchParams({id})}` : view.search && `tasks?${view.search}&limit=${MAX_FOUND_TASKS}`;
}

// Return the `value` that was last read for the current address and search, and the `problem` if it is out of date.
const followed = () => view.followed.path === followedPath() ? view.followed : {};

// Read the tasks now, and then repeatedly. Each call replaces the loop of the previous one.
async function followTasks() {
  const path = followedPath(), {signal} = session, read = followedRead = Symbol();
  const isCurrent = () => followedRead === read && !signal.aborted;
  const update = change => {
    if (!isCurrent()) return;
    view.followed = {...followed(), path, ...change};
    draw();
  };
  while (path && isCurrent() && !document.hidden) {
    const startedAt = performance.now(), since = followed().readAt ?? new Date();
    const lateTimer = setTimeout(update, LATE_MS, {problem: `No answer since ${since.toLocaleTimeString()}. The journal may be unavailable.`});
    update(await requestJson(path, "GET", READ_TIMEOUT_MS).then(
      value => ({value, readAt: new Date(), problem: ""}), error => ({value: undefined, problem: error.message})));
    clearTimeout(lateTimer);
    const searchPauseMs = Math.min(MAX_PAUSE_MS, Math.max(SLOW_REFRESH_MS, IDLE_FACTOR * (performance.now() - startedAt)));
    await sleep(shownTaskId() === null ? searchPauseMs : followed().value?.finished_at ? SLOW_REFRESH_MS : TASK_REFRESH_MS);
  }
}

function restartFollowing() {
  view.followed = {};
  draw();
  followTasks();
}

window.onhashchange = () => {
  const wasOnTask = !byId("task").hidden;
  if (wasOnTask || shownTaskId() !== null) restartFollowing();
  if (wasOnTask) byId(location.hash.slice(1))?.scrollIntoView();  // the section was hidden when the browser tried
};

byId("tasks").onsubmit = event => {
  event.preventDefault();
  view.search = String(new URLSearchParams([...new FormData(event.target)].filter(([, value]) => value)));
  restartFollowing();
};

document.onvisibilitychange = restartFollowing;  // a hidden page reads nothing, so its last answer is out of date
