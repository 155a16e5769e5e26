// One function per section of the page. Each turns the latest snapshot (see live.py) into elements.

const LISTED = 8;  // rows shown before "Show all"
const ROLE_NAMES = {keeper: "store primary", alone: "leader and worker"};
const view = {
  snapshot: null, hour: {}, mayOperate: false,
  expanded: new Set(), pending: new Set(), payloads: new Map(), cpu: new Map(),
};

const functionName = one => `${one.server}.${one.function || "*"}`;
const heading = (title, note) => h("h2", `${title} `, h("span.note", note));
const withCode = text => text.split("`").map((part, i) => i % 2 ? h("code", part) : part);
const table = (columns, rows) => h("table",
  h("thead", h("tr", Object.entries(columns).map(([name, classes]) => h(`th.${classes}`, {scope: "col"}, name)))), h("tbody", rows));
const listed = (key, items, count = LISTED) => view.expanded.has(key) ? items : items.slice(0, count);
const showAll = (key, items, count = LISTED) => items.length > count &&
  h("button.more", {"data-action": "expand", "data-id": key}, view.expanded.has(key) ? "Show fewer" : `Show all ${number(items.length)}`);
const actionButton = (label, action, id) => view.mayOperate &&
  h("button", {"data-action": action, "data-id": id, disabled: view.pending.has(`${action} ${id}`)}, label);

function problemsView({problems, instances}) {
  if (!problems.length) return [h("div.problem", h("h2", "No problems"), h("p", instances.length
    ? "Every instance answers, and nothing has failed in the last minute." : withCode("No server is running yet. Start one with `palm run`.")))];
  return [listed("problems", problems, 6).map(one => h(`div.problem.${one.severity}`,
    h("h2", h("small", one.severity), h("a", {href: `#${one.section}`}, arrows(one.title))),
    h("p", one.cause), h("p", withCode(one.advice)))), showAll("problems", problems, 6)];
}

function figuresView({instances, functions, missing, waiting}) {
  const servers = new Set(instances.map(one => one.server)).size, broken = instances.filter(one => one.broken).length;
  const errors = sum(functions.map(one => one.errors));
  const figure = (name, text, isBad) => h("div", h("dt", name), h(isBad ? "dd.bad" : "dd", text));
  const share = (good, bad) => bad ? `${number(good)} of ${number(good + bad)}` : number(good);
  return [
    figure("servers", share(servers, missing.length), missing.length),
    figure("instances", share(instances.length - broken, broken), broken),
    figure("messages/s", rate(sum(functions.map(one => one.rate)))),
    figure("errors/s", rate(errors), errors),
    figure("in flight", number(sum(instances.map(one => one.in_flight)))),
    figure("backlog", number(waiting)),
  ];
}

function routesView({graph, functions}) {
  const hasCalls = graph.edges.some(edge => edge.kind === "call");
  return graph.nodes.length && [heading("Routes", `in use in the last minute${hasCalls ? "; dashed arrows are nested calls" : ""}`),
    routeGraph(graph, new Map(functions.map(one => [functionName(one), one])))];
}

function jobsView({jobs}) {
  const held = jobs.filter(one => one.cause).length;
  const rows = listed("jobs", jobs).map(job => {
    const total = job.is_calls ? 0 : job.total ?? (job.source_ended ? job.sent : 0);
    return h("tr", {"data-key": job.job},
      h("td", arrows(job.route), h("span.note", {title: job.job}, ` · ${job.client} on ${job.host}`),
        job.cause ? h("p.note.bad", job.cause) : job.still_s > 0 && h("p.note", job.waits)),
      h("td", total > 0 && progressBar(job, total), h("p.note", job.progress)),
      h("td.number.wide", duration(job.ran_s)),
      h("td.number", actionButton("Cancel", "cancel", job.job)));
  });
  const note = !jobs.length ? "none has run for five seconds" : `${number(jobs.length)} running${held ? `, ${number(held)} held up` : ""}`;
  return [heading("Jobs", note),
    rows.length && table({route: "", progress: "", age: "number.wide", "": ""}, rows), showAll("jobs", jobs)];
}

function lettersView({letters, letter_count: count}) {
  const note = count > letters.length ? `the latest ${letters.length} of ${number(count)}` : number(count);
  return letters.length && [heading("Dead letters", note),
    h("div", listed("letters", letters, 4).map(one => h("details", {"data-key": one.id, "data-letter": one.id},
      h("summary", h("time", new Date(one.at * 1000).toLocaleString()), `${one.route}, ${plural(one.bytes, "byte")}`),
      h("p.note", one.evidence), view.mayOperate && h("pre", view.payloads.get(one.id) ?? "…"),
      h("p", actionButton("Replay", "replay", one.id), actionButton("Purge", "purge", one.id))))),
    showAll("letters", letters, 4)];
}

function errorsView({errors}) {
  return errors.length && [heading("Errors", "the latest of each function"),
    h("div", errors.map(one => h("details", {"data-key": functionName(one)},
      h("summary", h("time", `${duration(one.ago_s)} ago`), h("b", functionName(one)), ` ${one.text}`),
      h("pre", one.traceback || "There is no traceback for this error."))))];
}

// [messages/s, errors/s] for each minute of the last hour. `pick` selects the counts from those of all functions.
function lastHour(pick) {
  const end = Math.floor(view.snapshot.at / 60);
  return Array.from({length: MINUTES}, (_, i) => view.hour[end - MINUTES + 1 + i])
    .map(minute => minute ? pick(minute.functions).map(count => count / minute.seen_s) : null);
}

const addCounts = counts => [0, 1].map(column => sum(counts.map(one => one[column])));

function hourView() {
  const points = lastHour(functions => addCounts(Object.values(functions))), known = points.filter(Boolean);
  const [messages, errors] = addCounts(Object.values(view.hour).flatMap(minute => Object.values(minute.functions)));
  const peak = rate(Math.max(0, ...known.map(point => point[0])));
  return known.length && [heading("Last hour", `${plural(messages, "message")}, ${plural(errors, "error")}; peak ${peak} messages/s`),
    hourChart(points), h("p.note.axis", h("span", "an hour ago"), h("span", "now"))];
}

function functionsView({functions}) {
  const used = new Set(Object.values(view.hour).flatMap(minute => Object.keys(minute.functions)));
  const isActive = one => one.in_flight > 0 || one.rate > 0 || used.has(functionName(one));
  const rows = functions.filter(isActive).map(one => h("tr", {"data-key": functionName(one)},
    h("td", `${one.server}.`, h("wbr"), one.function || "*"),
    h("td.wide", hourChart(lastHour(counts => counts[functionName(one)] ?? [0, 0]))),
    h("td.number", rate(one.rate)), h(one.errors ? "td.number.bad" : "td.number", rate(one.errors)),
    h("td.number.wide", number(one.in_flight)), h("td.number.wide", time(one.queue_ms)), h("td.number.wide", time(one.run_ms)),
    h("td.number", time(one.p50_ms)), h("td.number", time(one.p99_ms))));
  const unused = functions.filter(one => !isActive(one)).map(functionName);
  const columns = {function: "", "last hour": "wide", "messages/s": "number", "errors/s": "number", "in flight": "number.wide",
    "queue time": "number.wide", "function time": "number.wide", p50: "number", p99: "number"};
  return functions.length && [heading("Functions", "over the last 10 s"), rows.length && table(columns, rows),
    unused.length && h("p.note", `No messages: ${unused.join(", ")}`)];
}

// CPU use as a percentage of one core, averaged over the last few snapshots.
function measureCpu({at, instances}) {
  view.cpu = new Map(instances.filter(one => one.cpu_s != null).map(one =>
    [one.id, [...(view.cpu.get(one.id) ?? []).slice(-3), {at, seconds: one.cpu_s}]]));
}

function cpuText(id) {
  const samples = view.cpu.get(id) ?? [], first = samples[0], last = samples.at(-1);
  return first?.at === last?.at ? "–" : `${number(Math.max(0, 100 * (last.seconds - first.seconds) / (last.at - first.at)))}%`;
}

const tone = one => one.broken ? "broken" : one.state;
// Idle and working instances are not ranked, so that rows and their buttons do not move all the time.
const urgency = one => one.broken ? 0 : one.state === "busy" ? 1 : one.state === "draining" ? 2 : one.role === "leader" ? 3 : 4;

function serverView(name, instances, backlog) {
  const states = {}, key = `server ${name}`, waiting = backlog ? `; ${plural(backlog, "message")} waiting` : "";
  if (!instances.length) return h("section.missing", {"data-key": name}, heading(name, `no instance${waiting}`));
  for (const one of instances) states[one.state] = (states[one.state] ?? 0) + 1;
  const summary = Object.entries(states).map(([state, count]) => `${number(count)} ${state}`).join(", ");
  const rows = listed(key, [...instances].sort((a, b) => urgency(a) - urgency(b))).map(one => h("tr", {"data-key": one.id},
    h(`td.state.${tone(one)}`, one.state),
    h("td", `${one.id.slice(0, 8)} on ${one.host}`, h("span.note.wide", ` · pid ${one.pid}${one.role ? ` · ${ROLE_NAMES[one.role] ?? one.role}` : ""}`),
      one.detail && h(one.broken ? "p.note.bad" : "p.note", one.detail)),
    h("td.number.wide", number(one.in_flight)), h("td.number.wide", rate(one.rate)),
    h("td.number", cpuText(one.id)), h("td.number", size(one.memory_bytes)),
    h("td.number", actionButton("Logs", "logs", one.id), actionButton("Drain", "drain", one.id))));
  const columns = {state: "", instance: "", "in flight": "number.wide", "messages/s": "number.wide", CPU: "number", memory: "number", "": ""};
  return h("section", {"data-key": name}, heading(name, `${plural(instances.length, "instance")}: ${summary}${waiting}`),
    instances.length > LISTED && h("div.cells", {"aria-hidden": true}, instances.map(one =>
      h(`i.${tone(one)}.${one.role}`, {title: `${one.id} on ${one.host}: ${one.state}`}))),
    table(columns, rows), showAll(key, instances));
}

function serversView({instances, missing, backlog}) {
  const servers = new Map(missing.map(name => [name, []])), waiting = new Map(Object.entries(backlog));
  for (const one of instances) (servers.get(one.server) ?? servers.set(one.server, []).get(one.server)).push(one);
  return [...servers].map(([name, own]) => serverView(name, own, waiting.get(name)));
}

const VIEWS = {
  problems: problemsView, figures: figuresView, routes: routesView, jobs: jobsView, "named-jobs": namedJobsView, tasks: tasksView,
  "dead-letters": lettersView, errors: errorsView, functions: functionsView, servers: serversView, hour: hourView,
};

function draw() {
  if (!view.snapshot || document.hidden) return;
  byId("namespace").textContent = view.snapshot.namespace ?? "";
  for (const [id, render] of Object.entries(VIEWS)) fill(id, render(view.snapshot));
}
