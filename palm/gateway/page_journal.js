// The sections that show the journal: named jobs, background tasks and cron schedules (see journal_watch.py).

const dateTime = at => at == null ? "–" : new Date(at * 1000).toLocaleString([], {dateStyle: "short", timeStyle: "medium"});
const STATE_CLASSES = {running: "working", done: "finished", finished: "finished", failed: "broken", stopped: "busy"};
const TASK_STATES = ["waiting", "running", "done", "failed"];
const TASK_ROWS = 5;
const MAX_PROGRESS_LENGTH = 100;
const MAX_FOUND_TASKS = 1000;  // the limit of GET /tasks
const SHOWN_AGE_S = 10;  // a large journal is read so rarely that its figures must give their age
const journalAge = ({journal_age_s: ageS} = view.snapshot) => ageS >= SHOWN_AGE_S ? `; read ${duration(ageS)} ago` : "";
const stateCell = state => h(`td.state.${STATE_CLASSES[state] ?? ""}`, state);
const countCell = (count, isBad, classes = "") => h(`td.number.${isBad ? "bad" : ""}.${classes}`, number(count));

// An event time need not be a Unix time, so only one between the years 1990 and 3000 is shown as a date.
const eventTime = at => at >= 631152000 && at < 32503680000 ? dateTime(at) : number(at, 1);

const streamStageView = stage => h("p.note", `${stage.stage}: `,
  stage.watermark === null ? "no watermark yet" : `watermark ${eventTime(stage.watermark)} (${duration(stage.delay_s)} behind)`,
  `, ${number(stage.waiting)} waiting, `,
  h(`span.${stage.late ? "bad" : ""}`, `${number(stage.late)} late`), stage.holdup && ` · ${stage.holdup}`);

function namedJobsView({named_jobs: jobs = [], named_job_count: total, running_named_job_count: running}) {
  const rows = visibleRows("named jobs", jobs).map(job => h("tr", {"data-key": job.name}, stateCell(job.state),
    h("td", h("b", job.name), h("span.note", ` · ${job.source} → ${arrows(job.route)}`),
      job.share_done !== undefined && h("span.note", ` · ${Math.floor(100 * job.share_done)}% of the input done`),
      job.owner && h("p.note", `run by process ${job.owner.pid} on ${job.owner.host} (client ${job.owner.client})`),
      (job.stages ?? []).map(streamStageView), job.error && h("p.note.bad", job.error)),
    h("td.number.wide", number(job.sent)), countCell(job.delivered), countCell(job.failed, job.failed),
    h("td.number.wide", dateTime(job.created_at)), h("td.number.wide", dateTime(job.updated_at))));
  const columns = {state: "", job: "", read: "number.wide", delivered: "number", failed: "number", started: "number.wide", "last commit": "number.wide"};
  return jobs.length && [heading("Named jobs", `${number(running)} of ${number(total)} running${journalAge()}`),
    table(columns, rows), showAll("named jobs", jobs, {total, command: "palm jobs"})];
}

// GET /tasks gives objects, and the snapshot gives texts. The "attempt 1" at the end of an error counts the deliveries of
// one try, and would contradict the task's own count.
const errorText = error => error.details === undefined ? (error.detail ?? error).replace(/, attempt \d+\)$/, ")")
  : `${error.server}.${error.function} answered ${error.status} ${error.kind}: ${error.text}`;

const atStage = ({route, stage}) => stage && route.includes("->") ? `, at ${stage}` : "";

const countsTries = error => /\(\d+ (of \d+ )?tries[);]/.test(errorText(error ?? ""));

const triesView = tries => tries.some(one => one.error) && h("details", h("summary.note", "Tries"), tries.map(one =>
  h("p.note", `${dateTime(one.at)} · ${one.instance.slice(0, 8)} · ${one.error ? errorText(one.error) : "done"}`)));

const searchView = () => [h("form", {"data-key": "task search", role: "search"},
  h("input", {name: "id", placeholder: "task id", "aria-label": "task id"}),
  h("input", {name: "key", placeholder: "key", "aria-label": "key"}),
  h("input", {name: "function", placeholder: "function or task name", "aria-label": "function"}),
  h("select", {name: "state", "aria-label": "state"}, h("option", {value: ""}, "any state"), TASK_STATES.map(state => h("option", state))),
  h("button", "Find tasks")),
  shownTaskId() === null && view.search && foundTasksView(followed())];

function foundTasksView({value, problem, readAt}) {
  const tasks = value?.map(task => ({...task, is_cancelled: task.error?.error === "JobCancelled"}));
  const ageS = readAt ? (Date.now() - readAt) / 1000 : 0;
  return h(`div.${problem && tasks ? "stale" : ""}`, {"data-key": "found tasks"},
    problem ? h("p.bad", {"data-key": "problem"}, `The search failed: ${problem}`) : !tasks && h("p.note", "Searching …"),
    tasks?.length === 0 && h("p.note", "No task matches."), taskTable("Found tasks", tasks ?? []),
    tasks?.length === MAX_FOUND_TASKS && h("p.note", `Only the latest ${number(MAX_FOUND_TASKS)} matches were read.`),
    tasks && ageS >= SHOWN_AGE_S && h("p.note", `Read ${duration(ageS)} ago.`));
}

function errorGroupsView(groups, total, failed) {
  const grouped = sum(groups.map(group => group.tasks));
  const rows = visibleRows("task errors", groups, TASK_ROWS).map(group => h("tr",
    h("td", group.error, h("span.note", ` · ${arrows(group.route)}${atStage(group)}, latest `, taskLink(group.latest))), countCell(group.tasks, true)));
  return groups.length ? [h("h3", "Errors of tasks", grouped < failed && h("span.note", ` for ${number(grouped)} of ${number(failed)} failed tasks`)),
    table({error: "", tasks: "number"}, rows), showAll("task errors", groups, {count: TASK_ROWS, total, command: "palm tasks errors"})] : [];
}

function retriesView(retries) {
  const rows = visibleRows("task retries", retries, TASK_ROWS).map(one => h("tr",
    h("td", one.error, h("span.note", ` · ${one.function}, latest `, taskLink(one.latest))),
    h(`td.number.${one.is_problem ? "bad" : ""}`, number(one.tasks), !one.is_exact && " or more")));
  return retries.length ? [h("h3", "Awaiting a retry"), table({"last error": "", tasks: "number"}, rows),
    showAll("task retries", retries, {count: TASK_ROWS})] : [];
}

const taskButton = task => task.state === "failed" ? actionButton("Replay", "replayTask", task.id)
  : task.state !== "done" && actionButton("Cancel", "cancelTask", task.id);

function taskTable(key, tasks, total = tasks.length, command = "") {
  const rows = visibleRows(key, tasks, TASK_ROWS).map(task => h("tr", {"data-key": task.id}, stateCell(task.is_cancelled ? "cancelled" : task.state),
    h("td", taskLink(task.id), h("span.note", ` · ${task.name || arrows(task.route)}${atStage(task)}${task.due_at ? `, due ${dateTime(task.due_at)}` : ""}`),
      task.attempts > 1 && !countsTries(task.error) && h("span.note", ` · attempt ${task.attempts}`),
      task.is_blocked && h("span.note", " · waits for other tasks"),
      task.state === "running" && task.progress !== null && h("p.note", JSON.stringify(task.progress).slice(0, MAX_PROGRESS_LENGTH)),
      !task.is_cancelled && task.error && h("p.note.bad", errorText(task.error)), triesView(task.tries)),
    h("td.number.wide", dateTime(task.enqueued_at)),
    h("td.number.wide", task.started_at && task.state !== "waiting" ? time(1000 * Math.max(0, (task.finished_at ?? view.snapshot.at) - task.started_at)) : "–"),
    h("td.number", taskButton(task))));
  return tasks.length ? [h("h3", key), h("div.tasks", table({state: "", task: "", enqueued: "number.wide", "run time": "number.wide", "": ""}, rows)),
    showAll(key, tasks, {count: TASK_ROWS, total, command})] : [];
}

const STATE_COLUMNS = {waiting: "number", delayed: "number.wide", running: "number", done: "number.wide", failed: "number", cancelled: "number.wide"};
const stateCells = counts => [countCell(counts.waiting), countCell(counts.delayed, false, "wide"), countCell(counts.running),
  countCell(counts.done, false, "wide"), countCell(counts.failed, counts.failed), countCell(counts.cancelled, false, "wide")];

function tasksView({task_counts: counts = [], tasks = [], failed_tasks: failed = [], task_errors: groups = [], task_error_count: groupCount,
  task_names: names = [], paused_tasks: paused = [], schedules = []}) {
  const rows = counts.map(backlog => h("tr", {"data-key": backlog.server}, h("td", backlog.server),
    countCell(backlog.dispatchers, !backlog.dispatchers && backlog.waiting + backlog.delayed + backlog.running),
    h("td.number", backlog.oldest_wait_s ? duration(backlog.oldest_wait_s) : "–"), ...stateCells(backlog)));
  const nameRows = visibleRows("task names", names).map(one => h("tr", {"data-key": `${one.server} ${one.name}`},
    h("td", one.name, h("span.note", ` · ${one.server}`)), ...stateCells(one)));
  const total = (...states) => sum(counts.flatMap(backlog => states.map(state => backlog[state])));
  const taskCount = total(...TASK_STATES, "delayed", "cancelled");
  const columns = {server: "", dispatchers: "number", "oldest wait": "number", ...STATE_COLUMNS};
  const scheduleRows = visibleRows("schedules", schedules).map(schedule => h("tr", {"data-key": schedule.name},
    h("td", schedule.name, schedule.name !== schedule.route && h("span.note", ` · ${schedule.task_name || arrows(schedule.route)}`),
      schedule.missing_function && h("p.note.bad", `No running instance has the function ${schedule.missing_function}.`)),
    h("td", h("code", schedule.cron), h("span.note", ` ${schedule.timezone}`)), h("td.number", dateTime(schedule.next_at))));
  return (counts.length || schedules.length) && [heading("Tasks", `finished tasks count until they expire${journalAge()}`), rows.length && table(columns, rows),
    ...(names.length ? [h("h3", "Django tasks"), table({task: "", ...STATE_COLUMNS}, nameRows), showAll("task names", names)] : []),
    ...paused.map(target => h("p.note.bad", `The tasks of ${target || "all servers"} are paused. `, actionButton("Resume", "resumeTasks", target))),
    ...counts.flatMap(backlog => backlog.limits).map(limit => h("p.note", `Limit: ${limit}.`)),
    ...retriesView(counts.flatMap(backlog => backlog.retries).sort((a, b) => b.tasks - a.tasks)),
    ...searchView(), ...errorGroupsView(groups, groupCount, total("failed")), ...taskTable("Failed tasks", failed, total("failed"),
      `palm tasks ls --state failed --limit ${total("failed", "cancelled")}`),
    ...taskTable("Latest tasks", tasks, taskCount, `palm tasks ls --limit ${taskCount}`),
    ...(schedules.length ? [h("h3", "Schedules"), table({name: "", when: "", next: "number"}, scheduleRows), showAll("schedules", schedules)] : [])];
}
