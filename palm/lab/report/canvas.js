// High-DPI canvas setup, and the time scale that all canvases share.

function setUpCanvas(canvas, height) {
  const ratio = window.devicePixelRatio || 1;
  const width = canvas.parentElement.clientWidth;
  if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
    canvas.width = Math.round(width * ratio);
    canvas.height = Math.round(height * ratio);
    canvas.style.height = `${height}px`;
  }
  const ctx = canvas.getContext("2d");
  ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
  ctx.clearRect(0, 0, width, height);
  ctx.font = "12px ui-sans-serif, system-ui, sans-serif";
  ctx.textBaseline = "middle";
  ctx.lineWidth = 1;
  ctx.globalAlpha = 1;
  return {ctx, width, height};
}

const RIGHT = 14;

function gutter(width) {
  return width < 620 ? 92 : 158;
}

function makeScale(width, from, to) {
  const left = gutter(width), span = width - left - RIGHT;
  return {left, right: width - RIGHT, span, x: at => left + (at - from) / (to - from) * span, at: x => from + (x - left) / span * (to - from)};
}

let colours = {};

function readColours() {
  const style = getComputedStyle(document.documentElement);
  const names = ["ink", "muted", "line", "panel", "message", "result", "worker", "registry", "control", "lost", "held", "accent", "fault", "event", "ends", "bad"];
  colours = Object.fromEntries(names.map(name => [name, style.getPropertyValue(`--${name}`).trim()]));
}

const TICKS = [1, 2, 5];

function ticks(from, to, wanted) {
  const rough = Math.max((to - from) / Math.max(wanted, 1), 1);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * (TICKS.find(factor => factor * power >= rough) || 10);
  const out = [];
  for (let at = Math.ceil(from / step) * step; at <= to; at += step) out.push(at);
  return {step, out};
}

function drawTime(ctx, scale, view, top, bottom) {
  const {step, out} = ticks(view.from, view.to, scale.span / 84);
  const digits = Math.min(9, Math.max(0, Math.ceil(9 - Math.log10(step) - 1e-9)));
  ctx.strokeStyle = colours.line;
  ctx.fillStyle = colours.muted;
  ctx.textAlign = "center";
  ctx.beginPath();
  for (const at of out) {
    const x = Math.round(scale.x(at)) + 0.5;
    ctx.moveTo(x, top);
    ctx.lineTo(x, bottom);
  }
  ctx.stroke();
  for (const at of out) {
    const x = scale.x(at);
    if (x > scale.left + 16 && x < scale.right - 22) ctx.fillText(`${(at / 1e9).toFixed(digits)} s`, x, bottom + 10);
  }
}

// Truncates a name to fit, measuring it in the context's current font.
function truncateText(ctx, text, width) {
  if (ctx.measureText(text).width <= width) return text;
  let low = 0, high = text.length;
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (ctx.measureText(`${text.slice(0, middle)}…`).width <= width) low = middle; else high = middle - 1;
  }
  return `${text.slice(0, low)}…`;
}

// The fault bands that overlap the visible window, clipped to it.
function eachFault(data, view, scale, visit) {
  for (const fault of data.raw.faults) {
    if (fault.to < view.from || fault.from > view.to) continue;
    const from = Math.max(scale.x(fault.from), scale.left), to = Math.min(scale.x(fault.to), scale.right);
    visit(fault, from, Math.max(to, from + 2));
  }
}
