// The SVG drawings: progress bars, the last hour, and the route graph.

const MINUTES = 60;
const NODE = {width: 216, height: 66, columnGap: 44, rowGap: 10, maxName: 25};

function progressBar(job, total) {
  const percent = count => Math.min(100, 100 * count / total);
  const failed = job.failed ? Math.max(percent(job.failed), 0.8) : 0, done = Math.max(0, percent(job.ended) - failed);
  return h(`svg.bar${job.cause ? ".held" : ""}`,
    {role: "progressbar", "aria-label": job.route, "aria-valuemax": total, "aria-valuenow": job.ended},
    h("rect.done", {width: `${done}%`, height: "100%"}),
    h("rect.failed", {x: `${done}%`, width: `${failed}%`, height: "100%"}));
}

// `points` has [messages/s, errors/s] for each minute, or null if no gateway was running.
function hourChart(points) {
  const peak = Math.max(...points.map(point => point?.[0] ?? 0), 1e-9);
  const line = (column, kind) => {
    // Each minute is a step, so that a single minute between two gaps is visible. Minutes without errors get no red line.
    const isDrawn = point => point && (point[column] || !column);
    return points.some(isDrawn) && h(`path.${kind}`, {d: points.map((point, i) => !isDrawn(point) ? ""
      : `${isDrawn(points[i - 1]) ? "L" : "M"}${i} ${19 - 18 * point[column] / peak}h1`).join("")});
  };
  return h("svg.chart", {viewBox: `0 0 ${MINUTES} 20`, preserveAspectRatio: "none", "aria-hidden": true},
    line(0, "ended"), line(1, "failed"));
}

// Put each node in its first sender's row if that row is free, so that a pipeline is a straight line.
function layOutNodes({nodes, edges}) {
  const positions = new Map(), occupied = new Set();
  let firstFreeRow = 0;
  const placeNode = (node, row) => {
    if (positions.has(node.id)) return;
    while (occupied.has(`${node.column} ${row}`)) row++;
    occupied.add(`${node.column} ${row}`);
    positions.set(node.id, {x: 2 + node.column * (NODE.width + NODE.columnGap), y: 2 + row * (NODE.height + NODE.rowGap)});
    firstFreeRow = Math.max(firstFreeRow, row + 1);
    for (const edge of edges) if (edge.from === node.id) placeNode(nodes.find(other => other.id === edge.to), row);
  };
  const sorted = [...nodes].sort((a, b) => a.column - b.column || a.id.localeCompare(b.id));
  const isUnconnected = node => !edges.some(edge => edge.from === node.id || edge.to === node.id);
  for (const node of sorted) if (!isUnconnected(node)) placeNode(node, firstFreeRow);
  const perRow = Math.max(1, Math.floor((byId("main").clientWidth - 34 + NODE.columnGap) / (NODE.width + NODE.columnGap)));
  const top = firstFreeRow;
  sorted.filter(isUnconnected).forEach((node, i) => placeNode({...node, column: i % perRow}, top + Math.floor(i / perRow)));
  return positions;
}

function routeGraph(graph, rates) {
  const positions = layOutNodes(graph), points = [...positions.values()];
  const edges = graph.edges.map(edge => {
    const from = positions.get(edge.from), to = positions.get(edge.to), bend = NODE.columnGap / 2;
    const [x1, y1, x2, y2] = [from.x + NODE.width, from.y + NODE.height / 2, to.x - 2, to.y + NODE.height / 2];
    return h("g", h(`path.${edge.kind}`, {d: `M${x1} ${y1}C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2} ${y2}`}),
      h("path", {d: `M${x2 - 6} ${y2 - 4}l6 4l-6 4`}));
  });
  const nodes = graph.nodes.map(node => {
    const {x, y} = positions.get(node.id), stats = rates.get(node.id);
    const [kind, tag] = !node.instances ? ["down", "no instance"] : node.retrying ? ["down", "retrying"]
      : node.bottleneck ? ["bottleneck", "bottleneck"] : ["", ""];
    const name = node.id.length > NODE.maxName ? `${node.id.slice(0, NODE.maxName - 1)}…` : node.id;
    const speed = stats?.run_ms == null ? "" : ` · ${rate(stats.rate)}/s · ${time(stats.run_ms)}`;
    return h(`g.${kind}`, {transform: `translate(${x} ${y})`, "data-stage": node.id}, h("title", node.id),
      h("rect", {width: NODE.width, height: NODE.height, rx: 8}),
      h("text.name", {x: 10, y: 20}, name),
      h("text", {x: 10, y: 38}, plural(node.instances, "instance") + speed),
      h("text", {x: 10, y: 55}, `${number(node.backlog + (stats?.in_flight ?? 0))} pending`),
      h("text.tag", {x: NODE.width - 10, y: 55, "text-anchor": "end"}, tag));
  });
  const width = Math.max(...points.map(point => point.x)) + NODE.width + 2, height = Math.max(...points.map(point => point.y)) + NODE.height + 2;
  return h("svg.graph", {width, height}, edges, nodes);
}
