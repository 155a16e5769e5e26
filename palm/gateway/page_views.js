// One function per section of the page. Each turns the latest snapshot (see live.py) into elements.

const COLLAPSED_ROWS = 8;  // rows shown before "Show all"
const ROLE_NAMES = {keeper: "leader", alone: "leader"};  // as in `palm ps`
const CONNECTING = "connecting …";
const emptyView = () => ({
  snapshot: null, outage: CONNECTING, lastEventAt: null, hour: {}, hourReadAt: -Infinity, mayOperate: false, search: "", followed: {},
  expanded: new Set(), pending: new Set(), payloads: new Map(), cpu: new Map(),
});
let view = emptyView();

const functionName = stats => `${stats.server}.${stats.function || "*"}`;
const heading = (title, note) => h("h2", `${title} `, h("span.note", note));
// A backtick within the shell quotes of a command belongs to a name, and does not end the command.
const withCode = text => text.split(/`((?:"'"|'[^']*'|[^`'])*)`/).map((part, i) => i % 2 ? h("code", part) : part);
const table = (columns, rows) => h("table",
  h("thead", h("tr", Object.entries(columns).map(([name, classes]) => h(`th.${classes}`, {scope: "col"}, name)))), h("tbody", rows));
const visibleRows = (key, items, count = COLLAPSED_ROWS) => view.expanded.has(key) ? items : items.slice(0, count);

// The button that expands a list. A snapshot may hold fewer items than the `total`, and `command` then lists the rest.
function showAll(key, items, {count = COLLAPSED_ROWS, total = items.length, command} = {}) {
  const isExpanded = view.expanded.has(key), isPartial = total > items.length, canExpand = items.length > count;
  const {namespace = "palm"} = view.snapshot;
  if (command && namespace !== "palm") command += ` --namespace=${namespace}`;
  const share = `${number(items.length)} of ${number(total)}`;
  return (canExpand || isPartial) && h("p.footer",
    canExpand && h("button.more", {"data-action": "expand", "data-id": key}, isExpanded ? "Show fewer" : `Show ${isPartial ? share : `all ${number(total)}`}`),
    isPartial && (isExpanded || !canExpand) && h("span.note", withCode(`Showing ${share}.${command ? ` To see all, run \`${command}\`.` : ""}`)));
}

// The key keeps `patch` from reusing a focused or pressed button for another action or id.
const actionButton = (label, action, id) => view.mayOperate &&
  h("button.action", {"data-key": `${action} ${id}`, "data-action": action, "data-id": id, disabled: view.pending.has(`${action} ${id}`)}, label);

function problemsView({problems, problem_count: total, instances}) {
  if (!problems.length) return [h("div.problem", h("h2", "No problems"), h("p", instances.length
    ? "Every instance answers, and no function is failing." : withCode("No server is running yet. Start one with `palm run`.")))];
  return [visibleRows("problems", problems, 6).map(problem => h(`div.problem.${problem.severity}`,
    h("h2", h("small", problem.severity), h("a", {href: `#${problem.section}`}, arrows(problem.title))),
    h("p", problem.cause), h("p", withCode(problem.advice)))), showAll("problems", problems, {count: 6, total})];
}

// Application errors are answers, so they are never red. They take up room only in a cluster that has some.
const answersInLastHour = () => sum(Object.values(view.hour).map(minute => minute.application_errors ?? 0));
const hasAnswers = functions => answersInLastHour() > 0 || functions.some(stats => stats.application_errors);

function figuresView({instances, functions, missing, waiting}) {
  const servers = new Set(instances.map(instance => instance.server)).size, down = instances.filter(instance => instance.down).length;
  const errors = sum(functions.map(stats => stats.errors));
  const figure = (name, text, isBad) => h("div", h("dt", name), h(isBad ? "dd.bad" : "dd", text));
  const share = (good, bad) => bad ? `${number(good)} of ${number(good + bad)}` : number(good);
  return [
    figure("servers", share(servers, missing.length), missing.length),
    figure("instances", share(instances.length - down, down), instances.some(instance => instance.broken)),
    figure("messages/s", rate(sum(functions.map(stats => stats.rate)))),
    figure("errors/s", rate(errors), errors),
    hasAnswers(functions) && figure("application errors/s", rate(sum(functions.map(stats => stats.application_errors)))),
    figure("in flight", number(sum(instances.map(instance => instance.in_flight)))),
    figure("backlog", number(waiting)),
  ];
}

function routesView({graph, functions}) {
  const hasCalls = graph.edges.some(edge => edge.kind === "call");
  return graph.nodes.length && [heading("Routes", `in use in the last minute${hasCalls ? "; dashed arrows are nested calls" : ""}`),
    routeGraph(graph, new Map(functions.map(stats => [functionName(stats), stats])))];
}

function jobsView({jobs, job_count: count, held_job_count: blocked}) {
  const rows = visibleRows("jobs", jobs).map(job => {
    const total = job.is_calls ? 0 : job.total ?? (job.source_ended ? job.sent : 0);
    return h("tr", {"data-key": job.job},
      h("td", arrows(job.route), h("span.note", {title: job.job}, ` · ${job.client} on ${job.host}`),
        job.cause ? h("p.note.bad", job.cause) : job.still_s > 0 && h("p.note", job.waits)),
      h("td", total > 0 && progressBar(job, total), h("p.note", job.progress)),
      h("td.number.wide", duration(job.ran_s)),
      h("td.number", actionButton("Cancel", "cancel", job.job)));
  });
  const note = !jobs.length ? "none has run for five seconds" : `${number(count)} running${blocked ? `, ${number(blocked)} held up` : ""}`;
  return [heading("Jobs", note),
    rows.length && table({route: "", progress: "", age: "number.wide", "": ""}, rows), showAll("jobs", jobs, {total: count, command: "palm why"})];
}

function lettersView({letters, letter_count: count}) {
  return letters.length && [heading("Dead letters", number(count)),
    h("div", visibleRows("letters", letters, 4).map(letter => h("details", {"data-key": letter.id, "data-letter": letter.id},
      h("summary", h("time", new Date(letter.at * 1000).toLocaleString()), `${letter.route}, ${plural(letter.bytes, "byte")}`),
      h("p.note", letter.evidence), view.mayOperate && h("pre", view.payloads.get(letter.id) ?? "…"),
      h("p", actionButton("Replay", "replay", letter.id), actionButton("Purge", "purge", letter.id))))),
    showAll("letters", letters, {count: 4, total: count, command: "palm dlq ls"})];
}

function errorsView({errors, error_count: total}) {
  return errors.length && [heading("Errors", "the latest of each function"),
    h("div", visibleRows("errors", errors).map(error => h("details", {"data-key": functionName(error)},
      h("summary", h("time", `${duration(error.ago_s)} ago`), h("b", functionName(error)), ` ${error.text}`),
      h("pre", error.traceback || (view.mayOperate ? "There is no traceback for this error." : "Only operators may see the traceback."))))),
    showAll("errors", errors, {total})];
}

// [messages/s, errors/s] for each minute of the last hour. `pick` selects the counts from those of all functions.
function lastHour(pick) {
  const end = Math.floor(view.snapshot.at / 60);
  return Array.from({length: MINUTES}, (_, i) => view.hour[end - MINUTES + 1 + i])
    .map(minute => minute ? pick(minute.functions).map(count => count / minute.seen_s) : null);
}

const addCounts = counts => [0, 1].map(column => sum(counts.map(pair => pair[column])));

function hourView() {
  const points = lastHour(functions => addCounts(Object.values(functions))), known = points.filter(Boolean);
  const [messages, errors] = addCounts(Object.values(view.hour).flatMap(minute => Object.values(minute.functions)));
  const answers = answersInLastHour() ? `, ${plural(answersInLastHour(), "application error")}` : "";
  const peak = rate(Math.max(0, ...known.map(point => point[0])));
  return known.length && [heading("Last hour", `${plural(messages, "message")}, ${plural(errors, "error")}${answers}; peak ${peak} messages/s`),
    hourChart(points), h("p.note.axis", h("span", "an hour ago"), h("span", "now"))];
}

function functionsView({functions}) {
  const used = new Set(Object.values(view.hour).flatMap(minute => Object.keys(minute.functions)));
  const isActive = stats => stats.in_flight > 0 || stats.rate > 0 || used.has(functionName(stats));
  const showsAnswers = hasAnswers(functions);
  const rows = functions.filter(isActive).map(stats => h("tr", {"data-key": functionName(stats)},
    h("td", `${stats.server}.`, h("wbr"), stats.function || "*"),
    h("td.wide", hourChart(lastHour(counts => counts[functionName(stats)] ?? [0, 0]))),
    h("td.number", rate(stats.rate)), h(stats.errors ? "td.number.bad" : "td.number", rate(stats.errors)),
    showsAnswers && h("td.number.wide", rate(stats.application_errors)),
    h("td.number.wide", number(stats.in_flight)), h("td.number.wide", time(stats.queue_ms)), h("td.number.wide", time(stats.run_ms)),
    h("td.number", time(stats.p50_ms)), h("td.number", time(stats.p99_ms))));
  const unused = functions.filter(stats => !isActive(stats)).map(functionName);
  const columns = {function: "", "last hour": "wide", "messages/s": "number", "errors/s": "number",
    ...(showsAnswers && {"application errors/s": "number.wide"}), "in flight": "number.wide",
    "queue time": "number.wide", "function time": "number.wide", p50: "number", p99: "number"};
  return functions.length && [heading("Functions", "over the last 10 s"), rows.length && table(columns, rows),
    unused.length && h("p.note", `No messages: ${unused.join(", ")}`)];
}

// CPU use as a percentage of one core, averaged over the last few snapshots.
function measureCpu({at, instances}) {
  view.cpu = new Map(instances.filter(instance => instance.cpu_s != null).map(instance =>
    [instance.id, [...(view.cpu.get(instance.id) ?? []).slice(-3), {at, seconds: instance.cpu_s}]]));
}

function cpuText(id) {
  const samples = view.cpu.get(id) ?? [], first = samples[0], last = samples.at(-1);
  return first?.at === last?.at ? "–" : `${number(Math.max(0, 100 * (last.seconds - first.seconds) / (last.at - first.at)))}%`;
}

const stateClass = instance => instance.broken ? "broken" : instance.state;
// Idle and working instances are not ranked, so that rows and their buttons do not move all the time.
const sortRank = instance => instance.broken ? 0 : instance.state === "busy" ? 1 : instance.state === "draining" ? 2 : instance.role === "leader" ? 3 : 4;

function serverView(name, instances, backlog, showsRelease) {
  const states = {}, key = `server ${name}`, waiting = backlog ? `; ${plural(backlog, "message")} waiting` : "";
  if (!instances.length) return h("section.missing", {"data-key": name}, heading(name, `no instance${waiting}`));
  for (const instance of instances) states[instance.state] = (states[instance.state] ?? 0) + 1;
  const summary = Object.entries(states).map(([state, count]) => `${number(count)} ${state}`).join(", ");
  const rows = visibleRows(key, [...instances].sort((a, b) => sortRank(a) - sortRank(b))).map(instance => h("tr", {"data-key": instance.id},
    h(`td.state.${stateClass(instance)}`, instance.state),
    h("td", `${instance.id.slice(0, 8)} on ${instance.host}`, h("span.note.wide", ` · pid ${instance.pid}${instance.role ? ` · ${ROLE_NAMES[instance.role] ?? instance.role}` : ""}`),
      showsRelease && h("span.note", ` · PALM ${instance.release}`), instance.detail && h(instance.broken ? "p.note.bad" : "p.note", instance.detail)),
    h("td.number.wide", number(instance.in_flight)), h("td.number.wide", rate(instance.rate)),
    h("td.number", cpuText(instance.id)), h("td.number", size(instance.memory_bytes)),
    h("td.number", actionButton("Logs", "logs", instance.id), actionButton("Drain", "drain", instance.id))));
  const columns = {state: "", instance: "", "in flight": "number.wide", "messages/s": "number.wide", CPU: "number", memory: "number", "": ""};
  return h("section", {"data-key": name}, heading(name, `${plural(instances.length, "instance")}: ${summary}${waiting}`),
    instances.length > COLLAPSED_ROWS && h("div.cells", {"aria-hidden": true}, instances.map(instance =>
      h(`i.${stateClass(instance)}.${instance.role}`, {title: `${instance.id} on ${instance.host}: ${instance.state}`}))),
    table(columns, rows), showAll(key, instances));
}

function serversView({instances, missing, backlog}) {
  const servers = new Map(missing.map(name => [name, []])), waiting = new Map(Object.entries(backlog));
  for (const instance of instances) (servers.get(instance.server) ?? servers.set(instance.server, []).get(instance.server)).push(instance);
  const showsRelease = new Set(instances.map(instance => instance.release)).size > 1;
  return [...servers].map(([name, members]) => serverView(name, members, waiting.get(name), showsRelease));
}

const VIEWS = {
  problems: problemsView, figures: figuresView, routes: routesView, jobs: jobsView, "named-jobs": namedJobsView, tasks: tasksView,
  "dead-letters": lettersView, errors: errorsView, functions: functionsView, servers: serversView, hour: hourView,
};

// A link to each section that is shown, with the number of its items that need attention.
function navigationView({problem_count: problems, held_job_count: held, task_counts: tasks = [], letter_count: letters}) {
  const links = [
    ["problems", "Problems", problems], ["routes", "Routes"], ["jobs", "Jobs", held, "held up"], ["named-jobs", "Named jobs"],
    ["tasks", "Tasks", sum(tasks.map(backlog => backlog.failed)), "failed"], ["dead-letters", "Dead letters", letters], ["errors", "Errors"],
    ["functions", "Functions"], ["servers", "Servers"], ["hour", "Last hour"],
  ];
  return links.filter(([id]) => !byId(id).hidden).map(([id, name, count, state]) =>
    h("a", {href: `#${id}`, "data-key": id}, name, count && h("span.bad", ` ${number(count)}${state ? ` ${state}` : ""}`)));
}

function drawStatus(taskId) {
  // A task's page can be current while the snapshot waits for a slow count.
  const isJournalStale = taskId === null ? view.snapshot?.is_journal_stale : view.snapshot?.journal_error || followed().value && followed().problem;
  const text = printable(view.outage || (isJournalStale ? "the journal's data is out of date" : "live"));
  if (byId("live").textContent !== text) byId("live").textContent = text;
  byId("live").className = text === "live" ? "on" : text === CONNECTING ? "" : "off";
  byId("main").className = view.outage ? "stale" : "";
  byId("task").classList.toggle("stale", Boolean(isJournalStale));
  for (const id of ["tasks", "named-jobs", "dead-letters"]) byId(id).classList.toggle("stale", Boolean(view.snapshot?.is_journal_stale));
}

function drawSections(taskId) {
  document.body.classList.toggle("one-task", taskId !== null);
  fill("task", taskId !== null && taskView(taskId, followed()));
  if (!view.snapshot || document.hidden) return;
  byId("namespace").textContent = view.snapshot.namespace ?? "";
  for (const [id, render] of Object.entries(VIEWS)) fill(id, render(view.snapshot));
  fill("navigation", navigationView(view.snapshot));
}

function draw() {
  const taskId = shownTaskId();
  guardingAim(() => {
    drawStatus(taskId);
    if (!session.signal.aborted) drawSections(taskId);
  });
}
