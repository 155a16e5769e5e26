// Text descriptions of frames and events, for lists, tooltips and screen readers. This file does not use the DOM.

function seconds(ns, digits = 6) {
  return `${(ns / 1e9).toFixed(digits)} s`;
}

function duration(ns) {
  if (ns < 1e3) return `${ns} ns`;
  if (ns < 1e6) return `${+(ns / 1e3).toPrecision(4)} µs`;
  if (ns < 1e9) return `${+(ns / 1e6).toPrecision(4)} ms`;
  return `${+(ns / 1e9).toPrecision(5)} s`;
}

function bytes(count) {
  return count < 10000 ? `${count} B` : count < 1e7 ? `${(count / 1024).toFixed(1)} KiB` : `${(count / 1048576).toFixed(1)} MiB`;
}

function pluralize(count, singular, plural = `${singular}s`) {
  return `${count.toLocaleString("en")} ${count === 1 ? singular : plural}`;
}

const EVENT_TEXT = {
  "sent": () => "sent by the client",
  "redelivered": row => `sent again by the client, as attempt ${row.attempt}`,
  "moved": () => "taken out of a queue, to start at another instance",
  "delivered": () => "result delivered to the caller",
  "failed": () => "ended as failed",
  "expired": () => "ended as expired: its deadline passed",
  "dead-lettered": () => "ended as dead-lettered: it kept crashing the instances that ran it",
  "stale": () => "a late answer was dropped",
  "handling": row => `user code started in ${row.lane}${row.attempt > 1 ? `, attempt ${row.attempt}` : ""}`,
  "answered": row => `user code ended in ${row.lane}, and its result was forwarded`,
  "remembered": row => `${row.lane} answered from its deduplication table, without running user code again`,
  "busy": row => `${row.lane} rejected it: overloaded`,
  "started": row => `${row.lane} started`,
  "crashed": row => `${row.lane} crashed`,
  "stopped": row => `${row.lane} shut down gracefully`,
  "registered": row => `${row.lane} registered`,
  "deregistered": row => `${row.lane} left the registry`,
  "lease-expired": row => `the lease of ${row.lane} expired: it is gone from the registry`,
  "elected": row => `${row.lane} was elected leader, term ${row.detail}`,
  "deposed": row => `${row.lane} is no longer the leader`,
  "led": row => `${row.lane} acts as leader, term ${row.detail}`,
};

function describeEvent(data, i) {
  const {raw, events} = data;
  const row = {lane: events.lane[i] < 0 ? "" : raw.lanes[events.lane[i]].name, attempt: events.attempt[i], detail: raw.details[events.detail[i]]};
  const kind = raw.kinds.events[events.kind[i]];
  const format = EVENT_TEXT[kind];
  return format ? format(row) : `${kind} ${row.lane}`.trim();
}

const FATE_TEXT = {
  "sent": () => "",
  "cut": () => ": lost, the link is cut",
  "lost": () => ": lost in transit",
  "broken": () => ": lost, its connection broke before it arrived",
  "held": () => ": held at the link until the fault is over",
};

function describeFrame(data, i, follows) {
  const {raw, frames} = data;
  const carries = frames.first[i + 1] - frames.first[i];
  const others = carries - (follows ? 1 : 0);
  const load = follows
    ? (others ? `with ${pluralize(others, "other")} in one frame` : "in a frame of its own")
    : (carries ? `carrying ${pluralize(carries, "message")}` : "");
  const fate = FATE_TEXT[raw.kinds.fates[frames.fate[i]]] || (() => `: ${raw.kinds.fates[frames.fate[i]]}`);
  const arrives = frames.took[i] > 0 && raw.kinds.fates[frames.fate[i]] === "sent" ? `, arriving ${duration(frames.took[i])} later` : "";
  const from = raw.lanes[frames.from[i]].name, to = raw.lanes[frames.to[i]].name;
  return `${raw.kinds.frames[frames.kind[i]]} ${from} → ${to}${load ? `, ${load}` : ""} (${bytes(frames.bytes[i])})${arrives}${fate()}`;
}

function describeStep(data, step) {
  return step.frame === undefined ? describeEvent(data, step.event) : describeFrame(data, step.frame, true);
}
