// The page of one task, at #task/ID. It replaces the other sections, and shows the answer of GET /task.

const TASK_PAGE = "#task/";
const taskLink = id => h("a", {href: TASK_PAGE + encodeURIComponent(id)}, id);

// Return the id in the page's address, or null if it is not that of a task's page.
function shownTaskId() {
  if (!location.hash.startsWith(TASK_PAGE)) return null;
  const id = location.hash.slice(TASK_PAGE.length);
  try {
    return decodeURIComponent(id);
  } catch {
    return id;  // typed by hand, with a bare %
  }
}

// `task` is undefined while it loads, or if it could not be read. With a `problem`, it is out of date.
function taskView(id, {value: task, problem}) {
  const warning = problem || view.snapshot?.journal_error;
  const title = [h("p.note", h("a", {href: "#tasks"}, "← All tasks")), h("h2", `Task ${id}`), warning && h("p.bad", {"data-key": "problem"}, warning)];
  if (!task) return [...title, !warning && h("p.note", "Loading …")];
  const state = task.is_cancelled ? "cancelled" : task.state;
  const when = at => at && dateTime(at), block = text => text && h("pre", text);
  const fields = {
    state: [h(`span.state.${STATE_CLASSES[state] ?? ""}`, state), task.detail && h("span.note", withCode(` · ${task.detail}`))],
    error: task.error && h("span.bad", errorText(task.error)),
    details: task.error?.details != null && block(JSON.stringify(task.error.details)),
    cause: task.failed_parent && taskLink(task.failed_parent),
    worker: task.worker,
    progress: task.progress !== null && block(JSON.stringify(task.progress)),
    name: task.name,
    route: arrows(task.route),
    stage: task.stage !== task.route && task.stage,
    priority: task.priority && String(task.priority),
    key: task.key && `${task.key}${task.limit ? `, at most ${number(task.limit)} at once` : ""}`,
    enqueued: when(task.enqueued_at),
    due: when(task.due_at),
    "must start by": when(task.start_by),
    started: when(task.started_at),
    finished: when(task.finished_at),
    "kept until": when(task.expires_at),
    payload: task.payload === undefined ? h("span.note", "needs the operator's token") : block(task.payload),
    result: block(task.result),
    traceback: block(task.traceback),
  };
  const rows = Object.entries(fields).filter(([, value]) => value)
    .map(([name, value]) => h("tr", {"data-key": name}, h("th", {scope: "row"}, name), h("td", value)));
  const tries = task.tries.map(one => h("tr", h("td.number", dateTime(one.at)),
    h("td.number", one.started_at ? time(1000 * Math.max(0, one.at - one.started_at)) : "–"), h("td.number", one.instance.slice(0, 8)),
    h("td", one.error ? errorText(one.error) : "done")));
  return [...title, h("table.fields", h("tbody", rows)),
    tries.length && h("h3", "Tries"), tries.length && table({ended: "number", "run time": "number", instance: "", outcome: ""}, tries),
    h("p.footer", taskButton(task))];
}
