// The space-time diagram: a line per process, an arrow per frame, a mark per event and a band per fault.
//
// When frames are too dense to distinguish, only one is drawn for each pair of lines, outcome and few pixels of start
// time. Drawing is therefore bounded by the canvas width, and only the scan of the window grows with the run.

const MAX_ARROWS = 6000;
const MAX_ARROWHEADS = 900;
const FAULT_ROW = 18;

function drawDiagram(canvas, data, view) {
  const shown = laneRows(data, view);
  const faultRows = packFaults(data);
  const top = 6 + faultRows * FAULT_ROW + 8;
  const gap = Math.max(12, Math.min(46, 420 / Math.max(shown.count, 1)));
  const bottom = top + Math.max(shown.count, 1) * gap;
  const {ctx, width} = setUpCanvas(canvas, bottom + 22);
  const scale = makeScale(width, view.from, view.to);
  const y = lane => top + (shown.row[lane] + 0.5) * gap;
  drawTime(ctx, scale, view, top, bottom);
  drawBands(ctx, data, view, scale, shown, y, gap, top, bottom);
  drawLanes(ctx, data, shown, scale, y, gap);
  ctx.save();
  ctx.beginPath();
  ctx.rect(scale.left, 0, scale.span + RIGHT, bottom + 2);
  ctx.clip();
  const drawn = drawFrames(ctx, data, view, scale, y, gap);
  drawEvents(ctx, data, view, scale, y, gap);
  if (view.followed) drawPath(ctx, data, view, scale, shown, y);
  if (view.cursor) drawCursor(ctx, data, view, scale, y);
  ctx.restore();
  view.stats.drawn = drawn;
  return {scale, y, shown, top, bottom};
}

function laneRows(data, view) {
  const row = new Int16Array(data.raw.lanes.length).fill(-1);
  let count = 0;
  data.raw.lanes.forEach((_, lane) => { if (view.lanes[lane]) row[lane] = count++; });
  return {row, count};
}

// Bars that overlap in time are stacked.
function packFaults(data) {
  const ends = [];
  for (const fault of data.raw.faults) {
    let row = ends.findIndex(end => end <= fault.from);
    if (row < 0) row = ends.length;
    ends[row] = fault.to;
    fault.row = row;
  }
  return ends.length;
}

function drawLanes(ctx, data, shown, scale, y, gap) {
  ctx.textAlign = "right";
  data.raw.lanes.forEach((lane, i) => {
    if (shown.row[i] < 0) return;
    const at = Math.round(y(i)) + 0.5;
    ctx.strokeStyle = colours.muted;
    ctx.globalAlpha = 0.55;
    ctx.beginPath();
    ctx.moveTo(scale.left, at);
    ctx.lineTo(scale.right, at);
    ctx.stroke();
    ctx.globalAlpha = 1;
    ctx.fillStyle = colours.ink;
    const showsHost = gap >= 28 && lane.host && lane.host !== lane.name;
    ctx.fillText(truncateText(ctx, lane.name, scale.left - 12), scale.left - 8, at - (showsHost ? 7 : 0));
    if (showsHost) {
      ctx.fillStyle = colours.muted;
      ctx.fillText(truncateText(ctx, `on ${lane.host}`, scale.left - 12), scale.left - 8, at + 8);
    }
  });
}

function drawBands(ctx, data, view, scale, shown, y, gap, top, bottom) {
  eachFault(data, view, scale, (fault, from, to) => {
    ctx.fillStyle = colours.fault;
    ctx.globalAlpha = 0.13;
    for (const lane of fault.lanes)
      if (shown.row[lane] >= 0) ctx.fillRect(from, y(lane) - gap / 2 + 1, to - from, gap - 2);
    ctx.globalAlpha = 0.5;
    ctx.strokeStyle = colours.fault;
    ctx.setLineDash([3, 3]);
    ctx.beginPath();
    for (const x of [from, to]) {
      ctx.moveTo(x, 6 + fault.row * FAULT_ROW);
      ctx.lineTo(x, bottom);
    }
    ctx.stroke();
    ctx.setLineDash([]);
    ctx.globalAlpha = 0.9;
    const bar = 6 + fault.row * FAULT_ROW;
    ctx.fillRect(from, bar, to - from, FAULT_ROW - 4);
    ctx.globalAlpha = 1;
    ctx.textAlign = "left";
    if (to - from > 34) {
      ctx.fillStyle = colours.panel;
      ctx.fillText(truncateText(ctx, fault.title, to - from - 8), from + 5, bar + FAULT_ROW / 2 - 2);
    }
  });
}

function kindColour(data, kind) {
  return colours[data.raw.kinds.colours[kind]];
}

function drawFrames(ctx, data, view, scale, y, gap) {
  const {frames, raw} = data;
  const lanes = raw.lanes.length, fates = raw.kinds.fates.length;
  let total = 0;
  eachFrame(data, view, () => total++);
  const dense = total > MAX_ARROWS;
  const column = dense ? Math.max(1, scale.span * view.pairs / MAX_ARROWS) : 0;
  const last = dense ? new Int32Array(lanes * lanes * fates).fill(-1) : null;
  const chosen = new Map(); // frames grouped by drawing style
  let drawn = 0;
  eachFrame(data, view, i => {
    if (dense) {
      const bucket = Math.max(0, (scale.x(frames.at[i]) - scale.left) / column | 0) + 1;
      const pair = (frames.from[i] * lanes + frames.to[i]) * fates + frames.fate[i];
      if (last[pair] === bucket) return;
      last[pair] = bucket;
    }
    drawn++;
    const style = frames.kind[i] * fates + frames.fate[i];
    if (!chosen.has(style)) chosen.set(style, []);
    chosen.get(style).push(i);
  });
  const heads = drawn <= MAX_ARROWHEADS;
  const faint = view.followed ? 0.22 : 1;
  for (const [style, list] of chosen) {
    const fate = raw.kinds.fates[style % fates];
    const arrives = fate === "sent";
    const colour = arrives ? kindColour(data, style / fates | 0) : fate === "held" ? colours.held : colours.lost;
    ctx.strokeStyle = ctx.fillStyle = colour;
    ctx.globalAlpha = faint * (arrives ? (drawn > 2500 ? 0.35 : drawn > 600 ? 0.55 : 0.85) : 0.9);
    ctx.beginPath();
    for (const i of list) arrow(ctx, data, scale, y, gap, i, arrives, heads);
    ctx.stroke();
    if (heads && arrives) {
      ctx.beginPath();
      for (const i of list) head(ctx, data, scale, y, i);
      ctx.fill();
    }
  }
  ctx.globalAlpha = 1;
  return drawn;
}

// The ends of an arrow. A lost frame ends in a cross partway, and a held frame ends on its sender's line.
function ends(data, scale, y, i) {
  const {frames, raw} = data;
  const x1 = scale.x(frames.at[i]), y1 = y(frames.from[i]);
  const fate = raw.kinds.fates[frames.fate[i]];
  const x2 = Math.min(scale.x(frames.at[i] + frames.took[i]), 1e5), y2 = y(frames.to[i]);
  if (fate === "sent") return [Math.max(x1, -1e5), y1, x2, y2];
  const part = fate === "held" ? 0.12 : 0.45;
  return [x1, y1, x1 + (fate === "broken" ? (x2 - x1) * part : 3), y1 + (y2 - y1) * part];
}

function arrow(ctx, data, scale, y, gap, i, arrives) {
  const [x1, y1, x2, y2] = ends(data, scale, y, i);
  ctx.moveTo(x1, y1);
  ctx.lineTo(x2, y2);
  if (!arrives) {
    ctx.moveTo(x2 - 3, y2 - 3);
    ctx.lineTo(x2 + 3, y2 + 3);
    ctx.moveTo(x2 + 3, y2 - 3);
    ctx.lineTo(x2 - 3, y2 + 3);
  }
}

function head(ctx, data, scale, y, i, size = 6) {
  const [x1, y1, x2, y2] = ends(data, scale, y, i);
  const angle = Math.atan2(y2 - y1, x2 - x1);
  ctx.moveTo(x2, y2);
  ctx.lineTo(x2 - size * Math.cos(angle - 0.4), y2 - size * Math.sin(angle - 0.4));
  ctx.lineTo(x2 - size * Math.cos(angle + 0.4), y2 - size * Math.sin(angle + 0.4));
  ctx.closePath();
}

const HIGHLIGHT_COLOURS = {crashed: "bad", "lease-expired": "bad", failed: "bad", expired: "bad", "dead-lettered": "bad", redelivered: "held", started: "ends", registered: "ends", elected: "ends", deposed: "held"};

function drawEvents(ctx, data, view, scale, y, gap) {
  const {events, raw} = data;
  const kinds = raw.kinds.events.length;
  const last = new Int32Array(raw.lanes.length * kinds).fill(-9);
  const marks = new Map();
  eachEvent(data, view, i => {
    const x = scale.x(events.at[i]) | 0, lane = view.eventLane[i];
    const key = lane * kinds + events.kind[i];
    if (x - last[key] < 2) return;
    last[key] = x;
    if (!marks.has(events.kind[i])) marks.set(events.kind[i], []);
    marks.get(events.kind[i]).push(x, y(lane));
  });
  const faint = view.followed ? 0.3 : 1;
  for (const [kind, list] of marks) {
    const name = raw.kinds.events[kind], highlight = HIGHLIGHT_COLOURS[name];
    ctx.fillStyle = colours[highlight || "event"];
    ctx.globalAlpha = faint * (highlight ? 0.95 : list.length > 1600 ? 0.4 : 0.8);
    const size = highlight ? 4 : Math.min(2.5, gap / 8);
    ctx.beginPath();
    for (let k = 0; k < list.length; k += 2) {
      if (highlight) diamond(ctx, list[k], list[k + 1], size);
      else ctx.rect(list[k] - size / 2, list[k + 1] - size, size, 2 * size);
    }
    ctx.fill();
  }
  ctx.globalAlpha = 1;
}

function diamond(ctx, x, y, size) {
  ctx.moveTo(x, y - size);
  ctx.lineTo(x + size, y);
  ctx.lineTo(x, y + size);
  ctx.lineTo(x - size, y);
  ctx.closePath();
}

function drawPath(ctx, data, view, scale, shown, y) {
  const {frames, events} = data;
  ctx.strokeStyle = ctx.fillStyle = colours.accent;
  ctx.lineWidth = 2.5;
  for (const step of view.followed.path) {
    if (step.frame !== undefined) {
      if (shown.row[frames.from[step.frame]] < 0 || shown.row[frames.to[step.frame]] < 0) continue;
      const fate = data.raw.kinds.fates[frames.fate[step.frame]];
      ctx.strokeStyle = ctx.fillStyle = fate === "sent" ? colours.accent : colours.lost;
      ctx.beginPath();
      arrow(ctx, data, scale, y, 0, step.frame, fate === "sent");
      ctx.stroke();
      if (fate === "sent") {
        ctx.beginPath();
        head(ctx, data, scale, y, step.frame, 9);
        ctx.fill();
      }
    } else {
      const lane = view.eventLane[step.event];
      if (lane < 0 || shown.row[lane] < 0) continue;
      ctx.fillStyle = colours.accent;
      ctx.beginPath();
      ctx.arc(scale.x(events.at[step.event]), y(lane), 4.5, 0, 7);
      ctx.fill();
    }
  }
  ctx.lineWidth = 1;
}

function drawCursor(ctx, data, view, scale, y) {
  const at = rowPosition(data, view, view.cursor);
  ctx.strokeStyle = colours.ink;
  ctx.lineWidth = 2;
  ctx.beginPath();
  ctx.arc(scale.x(at.at), y(at.lane), 8, 0, 7);
  ctx.stroke();
  ctx.lineWidth = 1;
}

function rowPosition(data, view, row) {
  return row.frame === undefined
    ? {at: data.events.at[row.event], lane: view.eventLane[row.event]}
    : {at: data.frames.at[row.frame], lane: data.frames.from[row.frame]};
}

const HIT_RADIUS_PX = 9; // hit-test radius in pixels

// The item nearest to a point on the canvas: {event}, {frame} or null.
function nearest(data, view, geometry, px, py) {
  const {scale, y} = geometry;
  let best = null, minimum = HIT_RADIUS_PX;
  eachEvent(data, view, i => {
    const distance = Math.hypot(scale.x(data.events.at[i]) - px, y(view.eventLane[i]) - py);
    if (distance < minimum) { minimum = distance; best = {event: i}; }
  });
  if (best && minimum < 4) return best;
  eachFrame(data, view, i => {
    const [x1, y1, x2, y2] = ends(data, scale, y, i);
    const distance = toSegment(px, py, x1, y1, x2, y2) + 1;
    if (distance < minimum) { minimum = distance; best = {frame: i}; }
  });
  return best;
}

function toSegment(px, py, x1, y1, x2, y2) {
  const dx = x2 - x1, dy = y2 - y1, length = dx * dx + dy * dy;
  const share = length ? Math.max(0, Math.min(1, ((px - x1) * dx + (py - y1) * dy) / length)) : 0;
  return Math.hypot(px - x1 - share * dx, py - y1 - share * dy);
}
