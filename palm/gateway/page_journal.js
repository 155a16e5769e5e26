// The sections that show the journal: named jobs, background tasks and cron schedules (see journal_watch.py).

const clock = at => at == null ? "–" : new Date(at * 1000).toLocaleString([], {dateStyle: "short", timeStyle: "medium"});
const TONES = {running: "working", done: "finished", finished: "finished", failed: "broken", stopped: "busy"};
const stateCell = state => h(`td.state.${TONES[state] ?? ""}`, state);
const countCell = (count, isBad, classes = "") => h(`td.number.${isBad ? "bad" : ""}.${classes}`, number(count));

function namedJobsView({named_jobs: jobs = []}) {
  const rows = listed("named jobs", jobs).map(job => h("tr", {"data-key": job.name}, stateCell(job.state),
    h("td", h("b", job.name), h("span.note", ` · ${job.source} → ${arrows(job.route)}`), job.error && h("p.note.bad", job.error)),
    h("td.number.wide", number(job.sent)), countCell(job.delivered), countCell(job.failed, job.failed),
    h("td.number.wide", clock(job.created_at)), h("td.number.wide", clock(job.updated_at))));
  const columns = {state: "", job: "", read: "number.wide", delivered: "number", failed: "number", started: "number.wide", "last commit": "number.wide"};
  return jobs.length && [heading("Named jobs", `${number(jobs.filter(job => job.state === "running").length)} running`),
    table(columns, rows), showAll("named jobs", jobs)];
}

function taskTable(key, tasks) {
  const rows = listed(key, tasks, 5).map(task => h("tr", {"data-key": task.id}, stateCell(task.is_cancelled ? "cancelled" : task.state),
    h("td", task.id, h("span.note", ` · ${arrows(task.route)}${task.due_at ? `, due ${clock(task.due_at)}` : ""}`),
      task.attempts > 1 && h("span.note", ` · attempt ${task.attempts}`), !task.is_cancelled && task.error && h("p.note.bad", task.error)),
    h("td.number.wide", clock(task.enqueued_at)),
    h("td.number.wide", task.started_at && task.state !== "waiting" ? time(1000 * Math.max(0, (task.finished_at ?? view.snapshot.at) - task.started_at)) : "–"),
    h("td.number", task.state === "failed" ? actionButton("Replay", "replayTask", task.id)
      : task.state !== "done" && actionButton("Cancel", "cancelTask", task.id))));
  return tasks.length ? [h("h3", key), h("div.tasks", table({state: "", task: "", enqueued: "number.wide", "run time": "number.wide", "": ""}, rows)),
    showAll(key, tasks, 5)] : [];
}

function tasksView({task_counts: counts = [], tasks = [], failed_tasks: failed = [], schedules = []}) {
  const rows = counts.map(one => h("tr", {"data-key": one.server}, h("td", one.server),
    countCell(one.dispatchers, !one.dispatchers && one.waiting + one.delayed + one.running),
    countCell(one.waiting), countCell(one.delayed, false, "wide"), countCell(one.running), countCell(one.done, false, "wide"),
    countCell(one.failed, one.failed)));
  const columns = {server: "", dispatchers: "number", waiting: "number", delayed: "number.wide", running: "number", done: "number.wide", failed: "number"};
  const scheduleRows = listed("schedules", schedules).map(one => h("tr", {"data-key": one.name},
    h("td", one.name, one.name !== one.route && h("span.note", ` · ${arrows(one.route)}`)),
    h("td", h("code", one.cron), h("span.note", ` ${one.timezone}`)), h("td.number", clock(one.next_at))));
  return (counts.length || schedules.length) && [heading("Tasks", "finished tasks count until they expire"), rows.length && table(columns, rows),
    ...taskTable("Failed tasks", failed.filter(task => !task.is_cancelled)), ...taskTable("Latest tasks", tasks),
    ...(schedules.length ? [h("h3", "Schedules"), table({name: "", when: "", next: "number"}, scheduleRows), showAll("schedules", schedules)] : [])];
}
