// Time plots of messages in flight and delivery latency, and an overview of the whole run. Each pixel column shows the
// minimum and maximum of its values, so that outliers stay visible.

const PLOT = {height: 132, top: 10, bottom: 22};

function plotFrame(canvas, data, view) {
  const {ctx, width} = setUpCanvas(canvas, PLOT.height);
  const scale = makeScale(width, view.from, view.to);
  const bottom = PLOT.height - PLOT.bottom;
  eachFault(data, view, scale, (fault, from, to) => {
    ctx.fillStyle = colours.fault;
    ctx.globalAlpha = 0.12;
    ctx.fillRect(from, PLOT.top, to - from, bottom - PLOT.top);
    ctx.globalAlpha = 1;
  });
  drawTime(ctx, scale, view, PLOT.top, bottom);
  return {ctx, scale, bottom};
}

function drawLevels(ctx, scale, values, y, write) {
  ctx.textAlign = "right";
  for (const value of values) {
    const at = Math.round(y(value)) + 0.5;
    ctx.strokeStyle = colours.line;
    ctx.beginPath();
    ctx.moveTo(scale.left, at);
    ctx.lineTo(scale.right, at);
    ctx.stroke();
    ctx.fillStyle = colours.muted;
    ctx.fillText(write(value), scale.left - 8, at);
  }
}

function drawFlight(canvas, data, view) {
  const {ctx, scale, bottom} = plotFrame(canvas, data, view);
  const {at, level} = view.measured.flight;
  const from = Math.max(0, lowerBound(at.length, i => at[i], view.from) - 1);
  const to = lowerBound(at.length, i => at[i], view.to);
  let maximum = 1;
  for (let i = from; i < to; i++) if (level[i] > maximum) maximum = level[i];
  const top = ticks(0, maximum, 3);
  const ceiling = Math.max(maximum, top.out[top.out.length - 1] || 1);
  const y = value => bottom - value / ceiling * (bottom - PLOT.top);
  drawLevels(ctx, scale, top.out.filter(Number.isInteger), y, value => value.toLocaleString("en"));
  ctx.strokeStyle = colours.message;
  ctx.fillStyle = colours.message;
  ctx.lineWidth = 1.5;
  ctx.beginPath();
  let current = from < at.length && at[from] <= view.from ? level[from] : 0;
  ctx.moveTo(scale.left, y(current));
  for (let i = from; i < to;) {
    const x = Math.max(scale.left, scale.x(at[i]) | 0);
    let minimum = current, high = current;
    ctx.lineTo(x, y(current));
    do {
      current = level[i];
      if (current < minimum) minimum = current;
      if (current > high) high = current;
      i++;
    } while (i < to && (scale.x(at[i]) | 0) <= x);
    ctx.lineTo(x, y(high));
    ctx.lineTo(x, y(minimum));
    ctx.lineTo(x, y(current));
  }
  ctx.lineTo(Math.min(scale.right, scale.x(data.end)), y(current));
  ctx.stroke();
  ctx.lineWidth = 1;
  return {scale, describe: x => {
    const moment = scale.at(x), i = lowerBound(at.length, k => at[k], moment) - 1;
    return `${seconds(moment, 3)}: ${i < 0 ? 0 : level[i]} in flight`;
  }};
}

const SAMPLES = 48; // samples per column, enough to estimate its median within a few per cent

function drawLatency(canvas, data, view) {
  const {ctx, scale, bottom} = plotFrame(canvas, data, view);
  const {at, took, messageKeys} = view.measured.latency;
  const from = lowerBound(at.length, i => at[i], view.from), to = lowerBound(at.length, i => at[i], view.to);
  let low = Infinity, high = 0;
  for (let i = from; i < to; i++) { if (took[i] < low) low = took[i]; if (took[i] > high) high = took[i]; }
  if (!high) { low = 1e6; high = 1e7; }
  const floor = Math.floor(Math.log10(Math.max(low, 1)));
  const ceiling = Math.max(Math.ceil(Math.log10(high)), floor + 1);
  const y = value => bottom - (Math.log10(Math.max(value, 1)) - floor) / (ceiling - floor) * (bottom - PLOT.top);
  const powers = [];
  for (let power = floor; power <= ceiling; power++) powers.push(10 ** power);
  drawLevels(ctx, scale, powers, y, duration);
  const few = to - from < 1500;
  ctx.fillStyle = ctx.strokeStyle = colours.result;
  const median = [];
  ctx.globalAlpha = few ? 0.85 : 0.5;
  ctx.beginPath();
  for (let i = from; i < to;) {
    const x = scale.x(at[i]) | 0, begin = i;
    let minimum = took[i], maximum = took[i];
    while (i < to && (scale.x(at[i]) | 0) === x) {
      if (few) ctx.rect(x - 1, y(took[i]) - 1, 2.5, 2.5);
      if (took[i] < minimum) minimum = took[i];
      if (took[i] > maximum) maximum = took[i];
      i++;
    }
    if (!few) {
      ctx.rect(x, y(maximum), 1, Math.max(1, y(minimum) - y(maximum)));
      const step = Math.max(1, (i - begin) / SAMPLES | 0), sample = [];
      for (let k = begin; k < i; k += step) sample.push(took[k]);
      sample.sort((a, b) => a - b);
      median.push(x, sample[sample.length >> 1]);
    }
  }
  ctx.fill();
  ctx.globalAlpha = 1;
  ctx.strokeStyle = colours.ink;
  ctx.beginPath();
  for (let k = 0; k < median.length; k += 2) ctx[k ? "lineTo" : "moveTo"](median[k], y(median[k + 1]));
  ctx.stroke();
  if (view.followed) {
    const key = data.messages.number(view.followed.job, view.followed.sequence);
    ctx.fillStyle = colours.accent;
    for (let i = from; i < to; i++) if (messageKeys[i] === key) {
      ctx.beginPath();
      ctx.arc(scale.x(at[i]), y(took[i]), 5, 0, 7);
      ctx.fill();
    }
  }
  const near = (px, py) => {
    let best = -1, minimum = 14;
    for (let i = from; i < to; i++) {
      const distance = Math.hypot(scale.x(at[i]) - px, y(took[i]) - py);
      if (distance < minimum) { minimum = distance; best = i; }
    }
    return best;
  };
  return {
    scale,
    messageAt: (px, py) => { const i = near(px, py); return i < 0 ? null : messageOf(data, messageKeys[i]); },
    describe: (px, py) => {
      const i = near(px, py);
      if (i < 0) return `${seconds(scale.at(px), 3)}`;
      const {job, sequence} = messageOf(data, messageKeys[i]);
      return `message ${sequence} of ${data.raw.jobs[job].name}: ${duration(took[i])}`;
    },
  };
}

const OVERVIEW = 46;

function drawOverview(canvas, data, view) {
  const {ctx, width} = setUpCanvas(canvas, OVERVIEW);
  const scale = makeScale(width, 0, Math.max(data.end, 1));
  const counts = overviewCounts(data, view, scale.span | 0);
  ctx.fillStyle = colours.message;
  ctx.globalAlpha = 0.6;
  counts.values.forEach((count, x) => {
    if (count) ctx.fillRect(scale.left + x, OVERVIEW - 4, 1, -Math.max(1, Math.sqrt(count / counts.maximum) * (OVERVIEW - 12)));
  });
  ctx.fillStyle = colours.fault;
  ctx.globalAlpha = 0.25;
  for (const fault of data.raw.faults) ctx.fillRect(scale.x(fault.from), 4, Math.max(2, scale.x(fault.to) - scale.x(fault.from)), OVERVIEW - 8);
  ctx.globalAlpha = 1;
  ctx.strokeStyle = colours.accent;
  ctx.lineWidth = 2;
  const from = scale.x(view.from), to = scale.x(view.to);
  ctx.strokeRect(from, 3, Math.max(3, to - from), OVERVIEW - 6);
  ctx.fillStyle = colours.muted;
  ctx.textAlign = "right";
  ctx.fillText("whole run", scale.left - 8, OVERVIEW / 2);
  return {scale};
}

function overviewCounts(data, view, width) {
  const cached = view.overview;
  if (cached && cached.width === width && cached.of === view.frameShown) return cached;
  const values = new Float64Array(Math.max(width, 1));
  const {frames} = data, end = Math.max(data.end, 1);
  let maximum = 1;
  for (let i = 0; i < frames.count; i++) {
    if (!view.frameShown[i]) continue;
    const x = Math.min(values.length - 1, frames.at[i] / end * width | 0);
    if (++values[x] > maximum) maximum = values[x];
  }
  return view.overview = {values, maximum, width, of: view.frameShown};
}
